//! Combines the nodes' reports into the holders of a secret or consumer, and the nodes that may have more.
//!
//! A report names an instance's old versions one by one, but its current ones by store. So a secret's holders come
//! from the report together with the secret's record, as it was at the report's position.

mod report;
mod verdict;

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use state::{
    BoundSecret, RecordError, State,
    record::{BoundTo, NodeRecord, NodeRole, SecretRecord, VersionEntry},
};
use types::{
    ConsumerRef, KeyDomain, NodeId, Position, SecretId, StoreId, UnixMillis, Version, join_first, roughly,
    variables::Variable,
};
use wire::{DENIALS_KEPT, PAGE_MAX, v1};

use self::report::{Cut, Instance, ListedVersion};
pub(crate) use self::{
    report::NodeHolders,
    verdict::{HeldSecrets, Use},
};
use super::usage_reports::Received;
use crate::{caches::recent::RecentChanges, core::Core};

const INSTANCES_NAMED: usize = 5;

/// The last report of each node that serves lookups.
pub(crate) struct HolderSurvey {
    state: State,
    recent: Arc<RecentChanges>,
    nodes: Vec<SurveyedNode>,
    /// By the monotonic clock.
    now: Duration,
    /// Reads that a node has lost before this time do not make its report incomplete.
    losses_since: UnixMillis,
}

struct SurveyedNode {
    id: NodeId,
    name: String,
    created: UnixMillis,
    report: Option<Arc<Received<NodeHolders>>>,
    is_fresh: bool,
}

/// The versions that a question is about.
#[derive(Clone, Copy)]
pub(crate) enum Versions {
    All,
    Exactly(Version),
    UpTo(Version),
}

impl Versions {
    pub(crate) fn contains(self, version: u64) -> bool {
        match self {
            Self::All => true,
            Self::Exactly(wanted) => version == wanted.get(),
            Self::UpTo(last) => version <= last.get(),
        }
    }
}

/// An instance of a consumer, and all that it holds.
pub(crate) struct ConsumerInstance {
    /// Describes the instance itself, so it has no version.
    pub(crate) holder: v1::SecretHolder,
    pub(crate) held: Vec<(SecretId, v1::SecretHolder)>,
    /// See [`v1::ReportUseRequest`].
    pub(crate) variables_left_out: Option<u32>,
}

impl HolderSurvey {
    pub(crate) fn take(core: &Core, state: &State) -> Result<Self, RecordError> {
        let mut reports = core.usage.holders.list();
        let now = core.clock.monotonic();

        let mut nodes = Vec::new();
        for found in state.each_node() {
            let (id, node) = found?;
            if serves_lookups(&node) {
                let report = reports.remove(&id);
                let is_fresh = report.as_ref().is_some_and(|report| now < report.expires);
                nodes.push(SurveyedNode { id, name: node.name.to_string(), created: node.created, report, is_fresh });
            }
        }
        Ok(Self { state: state.clone(), recent: core.recent.clone(), nodes, now, losses_since: UnixMillis::default() })
    }

    /// Limits the survey to a question about the period since `time`. A crash loses at most a minute of new holders,
    /// and would otherwise leave every older secret unknown for as long as the node exists.
    pub(crate) fn since(self, time: UnixMillis) -> Self {
        Self { losses_since: time, ..self }
    }

    /// Lists the nodes that have lost reads before the period of the question, each with the time.
    pub(crate) fn list_earlier_losses(&self) -> impl Iterator<Item = (&str, UnixMillis)> {
        let losses = self.nodes.iter().filter_map(|node| Some((node.name.as_str(), node.find_last_loss()?)));
        losses.filter(|(_, time)| *time < self.losses_since)
    }

    fn each_instance(&self) -> impl Iterator<Item = (&SurveyedNode, &Instance)> {
        self.nodes.iter().flat_map(|node| node.list_instances().iter().map(move |instance| (node, instance)))
    }

    /// Lists the holders of all versions of a secret.
    pub(crate) fn list_holders(&self, secret: SecretId, record: &SecretRecord) -> Vec<v1::SecretHolder> {
        let mut holders = Vec::new();
        for (node, instance) in self.each_instance() {
            let listed = instance.versions.iter().filter(|held| held.secret == secret);
            holders.extend(listed.map(|held| node.describe_holding(instance, held)));
            let in_store = node.find_in_store(self, instance, secret, record);
            holders.extend(in_store.map(|held| node.describe_holding(instance, &held)));
        }

        for holder in &mut holders {
            holder.lost = is_lost(&self.state, secret, record, holder);
        }
        holders
    }

    /// Lists the instances that hold a replaced version of a secret as a part of another value, each with that secret.
    /// Destroying the version clears those that are uncertain, as it does for its own holders.
    pub(crate) fn list_indirect_holders(
        &self,
        state: &State,
        secret: SecretId,
        record: &SecretRecord,
    ) -> Result<Vec<(SecretRecord, v1::SecretHolder)>, RecordError> {
        let mut holders = Vec::new();
        for (store, id) in state.list_dependants(secret) {
            let Some(dependant) = state.secret_even_deleted(store, id)? else { continue };
            let ingredients = state.ingredients(store, id)?;

            for holder in self.list_holders(id, &dependant) {
                let parts = ingredients.list_for(Version::new(holder.version));
                for part in parts.filter(|part| part.secret == secret && part.version != record.current) {
                    let tag = state.version(secret, record, part.version)?.map(|entry| entry.value_id.tag());
                    if holder.certain || tag.is_some() {
                        let version = part.version.get();
                        let holder = v1::SecretHolder { version, tag: tag.unwrap_or(0), lost: false, ..holder.clone() };
                        holders.push((dependant.clone(), holder));
                    }
                }
            }
        }
        Ok(holders)
    }

    pub(crate) fn list_denials(&self, secret: SecretId) -> Vec<v1::SecretHolder> {
        let mut denials = Vec::new();
        for node in &self.nodes {
            let all = node.report.iter().flat_map(|report| &report.content.denials);
            let own = all.filter(|(denied, _)| *denied == secret);
            denials.extend(own.map(|(_, denial)| v1::SecretHolder { node: node.name.clone(), ..denial.clone() }));
        }
        denials
    }

    /// Lists the nodes that have had to forget earlier denials.
    pub(crate) fn list_denial_gaps(&self) -> impl Iterator<Item = v1::UnreportedNode> {
        let is_full =
            |node: &&SurveyedNode| node.report.iter().any(|report| report.content.denials.len() >= DENIALS_KEPT);
        self.nodes.iter().filter(is_full).map(|node| v1::UnreportedNode {
            node: node.name.clone(),
            reason: format!("it keeps only its last {DENIALS_KEPT} denials"),
        })
    }

    /// Lists the nodes that may have further holders of these versions. With `domain`, only its nodes count.
    pub(crate) fn list_gaps(
        &self,
        state: &State,
        secret: SecretId,
        record: &SecretRecord,
        versions: Versions,
        domain: Option<&KeyDomain>,
    ) -> impl Iterator<Item = Result<v1::UnreportedNode, RecordError>> {
        let changed_at = self.recent.changed_at(secret);
        let asked = match versions {
            Versions::Exactly(version) => state.version(secret, record, version).ok().flatten(),
            Versions::All | Versions::UpTo(_) => None,
        };
        let created = asked.map_or(record.created, |entry| entry.created);

        self.nodes.iter().filter_map(move |node| {
            let reason = node.explain_gap(self, changed_at, record, versions, created)?;
            match state.domains_of_node(node.id) {
                Ok(domains) if domain.is_some_and(|domain| !domains.contains(domain)) => None,
                Ok(_) => Some(Ok(v1::UnreportedNode { node: node.name.clone(), reason })),
                Err(error) => Some(Err(error)),
            }
        })
    }

    pub(crate) fn list_instances_of(
        &self,
        state: &State,
        consumer: &ConsumerRef,
    ) -> Result<Vec<ConsumerInstance>, RecordError> {
        let mut stores = BTreeMap::new();
        let mut found = Vec::new();

        for (node, instance) in self.each_instance().filter(|(_, instance)| instance.belongs_to(consumer)) {
            let describe = |held: &ListedVersion| (held.secret, node.describe_holding(instance, held));
            let mut held: Vec<_> = instance.versions.iter().map(describe).collect();

            for store in &instance.stores {
                let secrets = match stores.entry(store.id) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => new.insert(read_secrets(state, store.id)?),
                };
                let find = |(id, record): &(SecretId, SecretRecord)| node.find_in_store(self, instance, *id, record);
                held.extend(secrets.iter().filter_map(find).map(|held| describe(&held)));
            }

            let variables_left_out = instance.variables_left_out;
            found.push(ConsumerInstance { holder: node.describe_instance(instance), held, variables_left_out });
        }
        Ok(found)
    }

    /// Lists the consumers that hold something from one of these stores, each with a node on which it does.
    pub(crate) fn list_readers_of(
        &self,
        stores: &BTreeSet<StoreId>,
        secrets: &BTreeSet<SecretId>,
    ) -> BTreeSet<(NodeId, String)> {
        let holds_any = |instance: &Instance| {
            instance.stores.iter().any(|store| stores.contains(&store.id))
                || instance.versions.iter().any(|held| secrets.contains(&held.secret))
        };
        let instances = self.each_instance().filter(|(_, instance)| holds_any(instance));
        instances.map(|(node, instance)| (node.id, instance.holder.consumer.clone())).collect()
    }

    /// Names the nodes on which the consumer has an instance.
    pub(crate) fn list_nodes_of(&self, consumer: &ConsumerRef) -> BTreeSet<String> {
        let instances = self.each_instance().filter(|(_, instance)| instance.belongs_to(consumer));
        instances.map(|(node, _)| node.name.clone()).collect()
    }

    /// Names the nodes that may have further instances of a consumer with these variables.
    pub(crate) fn list_unreported(&self, variables: &[Variable<BoundSecret>]) -> Vec<String> {
        let oldest = variables.iter().map(|variable| variable.source.secret.record.created).min();
        let is_incomplete = |node: &&SurveyedNode| {
            let is_cut = node.report.iter().any(|report| report.content.cut != Cut::Nothing);
            let has_lost = oldest.is_some_and(|created| node.find_last_loss() >= Some(created.max(self.losses_since)));
            !node.is_fresh || is_cut || has_lost
        };
        self.nodes.iter().filter(is_incomplete).map(|node| node.name.clone()).collect()
    }

    /// Lists the instances that report a problem, of one consumer or of all. A silent node is a finding of its own.
    pub(crate) fn list_failing(&self, consumer: Option<&ConsumerRef>) -> impl Iterator<Item = v1::SecretHolder> {
        let failing = self.each_instance().filter(|(node, instance)| node.is_fresh && instance.holder.is_failing());
        let wanted = failing.filter(move |(_, instance)| consumer.is_none_or(|consumer| instance.belongs_to(consumer)));
        wanted.map(|(node, instance)| node.describe_instance(instance))
    }

    /// Lists the failing instances of the consumers that are bound to a secret, whatever they hold: one that has
    /// restarted does not know with which value it last worked. A silent node's last report counts too.
    pub(crate) fn list_failing_readers(
        &self,
        state: &State,
        secret: SecretId,
        store: StoreId,
    ) -> Vec<v1::SecretHolder> {
        let mut failing: Vec<_> = self.each_instance().filter(|(_, instance)| instance.holder.is_failing()).collect();
        if failing.is_empty() {
            return Vec::new();
        }

        let bound =
            [BoundTo::Secret(secret), BoundTo::Store(store)].map(|to| state.bound_by_after(to, None, usize::MAX));
        failing.retain(|(_, instance)| bound.iter().flatten().any(|(consumer, _)| instance.belongs_to(consumer)));
        failing.into_iter().map(|(node, instance)| node.describe_instance(instance)).collect()
    }

    pub(crate) fn is_reporting(&self, name: &str) -> bool {
        self.nodes.iter().any(|node| node.name == name && node.is_fresh)
    }

    /// Says what is forgotten with these nodes, if their last reports had running instances.
    pub(crate) fn describe_removal(&self, removed: &[NodeId]) -> Option<String> {
        let running =
            self.each_instance().filter(|(node, instance)| removed.contains(&node.id) && instance.holder.certain);
        let names: BTreeSet<_> =
            running.map(|(node, instance)| format!("{} on {}", instance.holder.consumer, node.name)).collect();
        if names.is_empty() {
            return None;
        }
        Some(format!(
            "these were last known to be running, and stop counting as holders, so their secrets may look unused: {}",
            join_first(&Vec::from_iter(names), INSTANCES_NAMED)
        ))
    }

    /// Finds a running instance that holds one of the secrets, and only writes its values to files or Secrets.
    pub(crate) fn find_untried(
        &self,
        secrets: impl Iterator<Item = Result<(SecretId, SecretRecord), RecordError>>,
    ) -> Result<Option<v1::SecretHolder>, RecordError> {
        let is_untried = |(node, instance): &(&SurveyedNode, &Instance)| {
            node.is_fresh && instance.is_untried && instance.holder.certain
        };
        let untried: Vec<_> = self.each_instance().filter(is_untried).collect();
        if untried.is_empty() {
            return Ok(None);
        }

        for found in secrets {
            let (secret, record) = found?;
            for (node, instance) in &untried {
                let is_listed = instance.versions.iter().any(|held| held.secret == secret);
                if is_listed || node.find_in_store(self, instance, secret, &record).is_some() {
                    return Ok(Some(node.describe_instance(instance)));
                }
            }
        }
        Ok(None)
    }

    /// Finds an instance that holds one of the secrets, if all of those only write the values to files or Secrets.
    pub(crate) fn find_if_all_untried(&self, secrets: &[(SecretId, SecretRecord)]) -> Option<v1::SecretHolder> {
        let holds_any = |(node, instance): &(&SurveyedNode, &Instance)| {
            secrets.iter().any(|(secret, record)| {
                instance.versions.iter().any(|held| held.secret == *secret)
                    || node.find_in_store(self, instance, *secret, record).is_some()
            })
        };
        let holders: Vec<_> = self.each_instance().filter(holds_any).collect();
        if holders.iter().any(|(_, instance)| !instance.is_untried) {
            return None;
        }

        let (node, instance) = holders.iter().find(|(node, instance)| node.is_fresh && instance.holder.certain)?;
        Some(node.describe_instance(instance))
    }

    /// Names the nodes that had joined by `joined_by` and have been silent for less than `time`. A node that has never
    /// reported to this process counts as silent since the process started.
    pub(crate) fn list_newly_silent(&self, joined_by: UnixMillis, time: Duration) -> Vec<String> {
        let is_newly_silent = |node: &&SurveyedNode| {
            let silent_since = node.report.as_ref().map_or(Duration::ZERO, |report| report.expires);
            node.created <= joined_by && self.now.checked_sub(silent_since).is_some_and(|silence| silence < time)
        };
        self.nodes.iter().filter(is_newly_silent).map(|node| node.name.clone()).collect()
    }
}

impl SurveyedNode {
    fn list_instances(&self) -> &[Instance] {
        self.report.as_ref().map_or(&[], |report| &report.content.instances)
    }

    fn find_last_loss(&self) -> Option<UnixMillis> {
        Some(self.report.as_ref()?.content.incomplete_until).filter(|time| time.get() > 0)
    }

    /// The instances of an expired report are uncertain, because they may have exited since.
    fn describe_instance(&self, instance: &Instance) -> v1::SecretHolder {
        let certain = instance.holder.certain && self.is_fresh;
        v1::SecretHolder { node: self.name.clone(), certain, ..instance.holder.clone() }
    }

    fn describe_holding(&self, instance: &Instance, held: &ListedVersion) -> v1::SecretHolder {
        let ListedVersion { version, tag, is_certain, last_seen_ms, .. } = *held;
        let certain = is_certain && self.is_fresh;
        v1::SecretHolder { version, tag, certain, last_seen_ms, ..self.describe_instance(instance) }
    }

    /// Returns the version that an instance holds because it holds the secret's whole store.
    fn find_in_store(
        &self,
        survey: &HolderSurvey,
        instance: &Instance,
        secret: SecretId,
        record: &SecretRecord,
    ) -> Option<ListedVersion> {
        let report = &self.report.as_ref()?.content;
        let position = report.position?;
        let is_covered = instance.stores.iter().any(|store| store.id == record.store && store.includes(secret));
        if !is_covered || record.created > report.time {
            return None;
        }

        let changed_at = survey.recent.changed_at(secret);
        let is_unchanged =
            changed_at <= position || (changed_at.generation == position.generation && record.modified < report.time);
        let (entry, is_known) = if is_unchanged {
            (*record.current_entry()?, true)
        } else {
            infer_earlier_version(&survey.state, secret, record, report.time)?
        };

        Some(ListedVersion {
            secret,
            version: entry.version.get(),
            tag: entry.value_id.tag(),
            is_certain: instance.holder.certain && is_known,
            last_seen_ms: instance.holder.last_seen_ms,
        })
    }

    /// Explains why the node may have holders that are missing from its report. None of `versions` is older than
    /// `created`.
    fn explain_gap(
        &self,
        survey: &HolderSurvey,
        changed_at: Position,
        record: &SecretRecord,
        versions: Versions,
        created: UnixMillis,
    ) -> Option<String> {
        let Some(Received { content, at, .. }) = self.report.as_deref() else {
            return Some("no report (down, not upgraded, or not heard from yet)".to_owned());
        };
        let position = content.position?;

        let is_cut = match content.cut {
            Cut::Nothing => false,
            Cut::CurrentVersions => versions.contains(record.current.get()),
            Cut::AnyVersions => true,
        };

        if !self.is_fresh {
            Some(format!("no report for {}", roughly(survey.now.saturating_sub(*at))))
        } else if position < changed_at {
            Some("no report since the secret last changed".to_owned())
        } else if is_cut {
            Some("too many holders to report all".to_owned())
        } else if self.find_last_loss() >= Some(created.max(survey.losses_since)) {
            Some("earlier reads were lost in an upgrade, a crash or an overflow".to_owned())
        } else {
            None
        }
    }
}

/// Returns the version that was current at `time`, for a secret that has changed since, and whether that is certain.
/// A record does not tell a rollback from an edit of its comment, so this errs towards an old version.
fn infer_earlier_version(
    state: &State,
    secret: SecretId,
    record: &SecretRecord,
    time: UnixMillis,
) -> Option<(VersionEntry, bool)> {
    let current = *record.current_entry()?;
    let Some(previous) = record.previous.and_then(|previous| state.version(secret, record, previous).ok()?) else {
        return Some((current, record.newest == Version::new(1)));
    };
    if previous.created <= time {
        let is_one_write = current.created > time && previous.version.get() + 1 == current.version.get();
        return Some((previous, is_one_write));
    }

    let earlier = state.versions(secret, record).ok()?.into_iter().rfind(|entry| entry.created <= time);
    Some((earlier.unwrap_or(previous), false))
}

fn read_secrets(state: &State, store: StoreId) -> Result<Vec<(SecretId, SecretRecord)>, RecordError> {
    state::read_all_pages(|after| state.secrets(store, after, PAGE_MAX)).collect()
}

/// Whether the held value was written after the backup from which the cluster was restored.
pub(crate) fn is_lost(state: &State, secret: SecretId, record: &SecretRecord, holder: &v1::SecretHolder) -> bool {
    let version = Version::new(holder.version);
    let retained = state.version(secret, record, version).ok().flatten();
    retained.map_or(version > record.newest, |entry| entry.value_id.tag() != holder.tag)
}

fn serves_lookups(node: &NodeRecord) -> bool {
    node.revoked.is_none() && matches!(node.role, NodeRole::Edge | NodeRole::Control)
}
