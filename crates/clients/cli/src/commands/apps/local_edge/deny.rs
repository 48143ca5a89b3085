//! Removes an app from the rules of this machine's edge.

use std::collections::BTreeSet;

use cli_core::{Failure, Session, misused};
use runtime::config::{self, ConsumerPattern, EdgeConfig, PeerRule, UnitRule};
use toml_edit::{DocumentMut, Item, TableLike};
use types::{AccountId, ConsumerKind};
use wire::{ErrorKind, v1};

use super::{LocalEdge, choose_file, complete_unit, keep_line_endings};

impl LocalEdge<'_> {
    /// Removes the rules, and waits until the edge has applied that. Fails if a wider rule still gives the access.
    pub(crate) async fn deny(&self) -> Result<(), Failure> {
        let out = self.session.out;
        let app = &self.access.app;
        let file = self.file.display();

        let _lock = self.lock()?;
        let text = self.read_text()?;
        let known = config::parse::<EdgeConfig>(&self.file, &text).map_err(misused)?;
        // The rules must also be removable while the edge is down.
        let view = self.query(&self.consumer).await.ok().flatten();
        let list_names =
            |account| view.as_ref().map_or_else(|| vec![self.consumer.clone()], |view| self.list_names(account, view));
        let account = self.choose_account(&known, list_names).await?;
        let patterns = account.map(list_names).unwrap_or_default();
        let is_selected = |rule: &Rule<'_>| Some(rule.account()) == account && self.selects(rule);

        let removed: Vec<_> = list_rules(&known).filter(|rule| is_selected(rule) && rule.names(&patterns)).collect();
        let names = removed.iter().map(Rule::describe).collect::<Vec<_>>().join(", ");
        let lacks_former_names = view.as_ref().is_none_or(|view| view.consumers.is_empty());
        if removed.is_empty() {
            out.say(&format!("{file} has no such rule for {app}"));
        } else if self.access.dry_run {
            out.say(&format!("would remove {app} from {names} in {file}, and reload the edge"));
        } else {
            let new = keep_line_endings(&text, remove_rules(&text, &removed, &patterns)?);
            config::parse::<EdgeConfig>(&self.file, &new).map_err(misused)?;
            self.write_text(&new)?;
            out.say(&format!("removed {app} from {names} in {file}"));
        }

        // Reload even if nothing was removed, because an earlier run may have stopped before it could.
        let reloaded = if self.access.dry_run { Ok(()) } else { self.reload().await };
        if lacks_former_names {
            self.check_no_former_name(&known).await?;
        }
        reloaded?;

        let wider: Vec<_> =
            list_rules(&known).filter(|rule| is_selected(rule) && rule.covers(&self.consumer)).collect();
        if wider.is_empty() {
            return Ok(());
        }
        let wider = wider.iter().map(Rule::describe).collect::<Vec<_>>().join(", ");
        let message = format!("{app} can still be read through a wildcard in {wider}: edit {file}");
        Err(Failure::with_kind(ErrorKind::Precondition, message))
    }

    /// An edge that is down, or an app that is deleted, cannot tell its former names. Fails if a rule may have one.
    async fn check_no_former_name(&self, known: &EdgeConfig) -> Result<(), Failure> {
        let mut unknown = BTreeSet::new();
        for rule in list_rules(known).filter(|rule| self.selects(rule) && rule.limits().0.is_some()) {
            for pattern in rule.patterns().iter().filter(|pattern| **pattern != self.consumer) {
                if self.query(pattern).await.ok().flatten().is_none_or(|view| view.consumers.is_empty()) {
                    unknown.insert(pattern.to_string());
                }
            }
        }
        if unknown.is_empty() || !matches!(self.consumer, ConsumerPattern::One(..)) {
            return Ok(());
        }

        let message = format!(
            "this edge cannot tell the former names of {} now. If one of these is such a name, deny \
             that: {}",
            self.access.app,
            Vec::from_iter(unknown).join(", ")
        );
        Err(Failure::with_kind(ErrorKind::Precondition, message))
    }

    /// Whether `--user` or `--unit` names this rule's reader. Without either, every rule is selected.
    pub(super) fn selects(&self, rule: &Rule<'_>) -> bool {
        match rule {
            _ if !self.access.names_local_reader() => true,
            Rule::Peer(_, peer) => {
                peer.user.as_ref().is_some_and(|name| self.access.user.contains(name))
                    || self.users.iter().any(|user| peer.find_uid() == Some(user.uid.as_raw()))
            }
            Rule::Unit(_, unit) => self.access.unit.iter().any(|name| unit.is_for(&complete_unit(name))),
        }
    }

    /// Chooses the account from `--account`, or else from the rules. The app itself may have been deleted.
    async fn choose_account(
        &self,
        known: &EdgeConfig,
        list_names: impl Fn(AccountId) -> Vec<ConsumerPattern>,
    ) -> Result<Option<AccountId>, Failure> {
        if self.session.global.account.is_some() {
            return self.find_account(&ConsumerPattern::Any).await.map(Some);
        }

        let applies = |rule: &Rule<'_>| {
            self.selects(rule) && (rule.names(&list_names(rule.account())) || rule.covers(&self.consumer))
        };
        let mut accounts: BTreeSet<_> = list_rules(known).filter(applies).map(|rule| rule.account()).collect();
        if accounts.len() > 1 {
            let app = &self.access.app;
            return Err(Failure::usage(format!("several accounts have rules for {app}: choose one with --account")));
        }
        Ok(accounts.pop_first())
    }
}

/// A rule, with its index among the rules of its kind.
pub(super) enum Rule<'a> {
    Peer(usize, &'a PeerRule),
    Unit(usize, &'a UnitRule),
}

impl Rule<'_> {
    pub(super) fn account(&self) -> AccountId {
        match self {
            Self::Peer(_, peer) => peer.account,
            Self::Unit(_, unit) => unit.account,
        }
    }

    fn patterns(&self) -> &[ConsumerPattern] {
        match self {
            Self::Peer(_, peer) => &peer.consumers,
            Self::Unit(_, unit) => std::slice::from_ref(&unit.consumer),
        }
    }

    pub(super) fn names(&self, app: &[ConsumerPattern]) -> bool {
        app.iter().any(|name| self.patterns().contains(name))
    }

    /// Returns the rule's `created` and `uploaded_only`.
    pub(super) const fn limits(&self) -> (Option<u64>, bool) {
        match self {
            Self::Peer(_, peer) => (peer.created, peer.uploaded_only),
            Self::Unit(_, unit) => (unit.created, false),
        }
    }

    /// Whether the rule has a wildcard that includes `app`.
    fn covers(&self, app: &ConsumerPattern) -> bool {
        self.patterns().iter().any(|pattern| match app {
            _ if pattern == app || self.limits().1 => false,
            ConsumerPattern::One(kind, name) => pattern.matches(*kind, name),
            _ => *pattern == ConsumerPattern::Any,
        })
    }

    fn describe(&self) -> String {
        match self {
            Self::Peer(_, PeerRule { user: Some(user), .. }) => format!("[[peer]] user = {user:?}"),
            Self::Peer(_, peer) => format!("[[peer]] uid = {}", peer.uid.unwrap_or_default()),
            Self::Unit(_, unit) => format!("[[unit]] name = {:?}", unit.name),
        }
    }
}

pub(super) fn list_rules(config: &EdgeConfig) -> impl Iterator<Item = Rule<'_>> {
    let peers = config.peer.iter().enumerate().map(|(index, peer)| Rule::Peer(index, peer));
    peers.chain(config.unit.iter().enumerate().map(|(index, unit)| Rule::Unit(index, unit)))
}

/// Removes `app` from these rules, and the rules that are left without a consumer.
pub(super) fn remove_rules(text: &str, rules: &[Rule<'_>], app: &[ConsumerPattern]) -> Result<String, Failure> {
    let mut document: DocumentMut = text.parse().map_err(misused)?;

    // Go backwards, so that a removal does not shift the remaining indexes.
    for rule in rules.iter().rev() {
        let (section, index) = match *rule {
            Rule::Peer(index, _) => ("peer", index),
            Rule::Unit(index, _) => ("unit", index),
        };
        let section = &mut document[section];

        if rule.patterns().iter().any(|pattern| !app.contains(pattern)) {
            let table = section.get_mut(index).and_then(Item::as_table_like_mut);
            if let Some(consumers) = table.and_then(|table| TableLike::get_mut(table, "consumers")?.as_array_mut()) {
                consumers.retain(|entry| {
                    entry.as_str().and_then(|text| text.parse().ok()).is_none_or(|pattern| !app.contains(&pattern))
                });
            }
        } else if let Some(tables) = section.as_array_of_tables_mut() {
            tables.remove(index);
        } else if let Some(inline) = section.as_array_mut() {
            inline.remove(index);
        }
    }
    Ok(document.to_string())
}

/// Describes the rules on this machine that name the app. Returns none if there is no readable `edge.toml`.
pub(crate) fn describe_rules_of(session: &Session, app: &v1::ConsumerRef) -> Vec<String> {
    let file = choose_file(session, None);
    let Ok(known) = config::load::<EdgeConfig>(&file) else { return Vec::new() };
    let Ok(pattern) = display::format_consumer(app.kind, &app.name).parse() else { return Vec::new() };

    let rules = list_rules(&known)
        .filter(|rule| rule.account().to_string() == app.account && rule.names(std::slice::from_ref(&pattern)));
    rules.map(|rule| format!("{}: {}", file.display(), rule.describe())).collect()
}

/// Lists the rules on this machine whose `worker/*` also opens apps, each with its account.
pub(crate) fn list_wide_rules(session: &Session) -> Vec<(AccountId, String)> {
    let file = choose_file(session, None);
    let Ok(known) = config::load::<EdgeConfig>(&file) else { return Vec::new() };
    let is_wide = |rule: &Rule<'_>| rule.names(&[ConsumerPattern::Kind(ConsumerKind::Worker)]) && !rule.limits().1;
    list_rules(&known)
        .filter(is_wide)
        .map(|rule| (rule.account(), format!("{}: {}", file.display(), rule.describe())))
        .collect()
}
