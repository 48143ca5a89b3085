//! Writes what the cluster has as a file. Each fact gets a line of its own, so that later diffs are small.

use std::{
    collections::BTreeSet,
    fmt::{Display, Write},
};

use display::format_duration;
use types::{StoreName, is_visible};
use wire::{defaults, v1};

use crate::{
    cluster::Cluster,
    model::{Consumer, Gives, Place, Rule, Store, name_scopes},
    names::{ConsumerId, MemberId, Patterns},
    ownership::identify_file,
};

/// A longer list gets one line for each item.
const LINE_WIDTH: usize = 100;

/// Writes the objects that `owns` matches. `account` is the name or id that selects the account.
pub(crate) fn write_file(cluster: &Cluster, account: &str, owns: &Patterns) -> String {
    let mut writer = Writer { cluster, owns, text: String::new() };
    if let Some(limit) = cluster.sight.describe_limit() {
        writer.line(format_args!("# Not exported: {limit}."));
    }
    if let Some(name) = find_own_name(cluster, owns) {
        writer.text_field("name", name);
    }
    writer.text_field("account", account);
    writer.list_field("owns", &owns.0);

    let access = &cluster.access;
    for (id, member) in &access.members {
        if writer.lists_member(id) {
            writer.line(format_args!("\n[members.{}]", write_key(id)));
            writer.list_field("roles", member.roles.keys());
        }
    }
    for (name, store) in access.stores.iter().filter(|(name, _)| owns.own_store(name)) {
        if access.list_apps_of(name).len() != 1 {
            let table = format!("stores.{name}");
            writer.line(format_args!("\n[{table}]"));
            if access.list_apps_of(name).is_empty() {
                writer.place(&store.place);
            }
            writer.store(&table, name, store);
        }
    }
    for (id, consumer) in access.consumers.iter().filter(|(id, _)| owns.own_consumer(id)) {
        writer.consumer(id, consumer);
    }
    for (id, rule) in &access.rules {
        if writer.owns_rule(&rule.value) {
            writer.line(format_args!("\n[rules.{}]", write_key(id)));
            writer.rule(&rule.value);
        }
    }

    writer.text + "\n[end]"
}

/// Returns the name of the one file that has exactly these patterns, unless that is the default.
fn find_own_name<'a>(cluster: &'a Cluster, owns: &Patterns) -> Option<&'a str> {
    let unnamed = identify_file(None, owns);
    let files = cluster.listings.values();
    let names: BTreeSet<&str> =
        files.filter(|file| file.patterns_tag == unnamed.patterns_tag).map(|file| file.name.as_str()).collect();
    names.first().copied().filter(|name| names.len() == 1 && *name != unnamed.name)
}

/// Names the other files whose objects the export lists. It cannot be applied without taking them.
pub(crate) fn name_other_files(cluster: &Cluster, owns: &Patterns) -> Option<String> {
    let own = identify_file(find_own_name(cluster, owns), owns);
    let listings = cluster.listings.iter().filter(|(object, file)| owns.own_object(object) && file.name != own.name);
    let names = Vec::from_iter(BTreeSet::from_iter(listings.map(|(_, file)| format!("{:?}", file.name))));
    (!names.is_empty()).then(|| names.join(", "))
}

struct Writer<'a> {
    cluster: &'a Cluster,
    owns: &'a Patterns,
    text: String,
}

impl Writer<'_> {
    /// A cluster member that is not the account's alone is listed only for its roles on the whole account.
    fn lists_member(&self, id: &MemberId) -> bool {
        let has_account_roles = self.cluster.access.members.get(id).is_some_and(|member| !member.roles.is_empty());
        self.owns.match_name(id.name.as_str()) && (has_account_roles || self.cluster.has_to_itself(id))
    }

    fn owns_rule(&self, rule: &Rule) -> bool {
        match &rule.gives {
            Gives::Consumer(consumer) => self.owns.own_consumer(consumer),
            Gives::Login(login) => self.lists_member(&login.member),
        }
    }

    fn line(&mut self, line: impl Display) {
        let _ = writeln!(self.text, "{line}");
    }

    fn text_field(&mut self, key: &str, value: impl Display) {
        self.line(format_args!("{key} = {}", quote(value)));
    }

    /// Writes nothing for an empty list.
    fn list_field(&mut self, key: &str, items: impl IntoIterator<Item = impl Display>) {
        let items = Vec::from_iter(items.into_iter().map(quote));
        let short = format!("{key} = [{}]", items.join(", "));
        if short.len() > LINE_WIDTH {
            self.line(format_args!("{key} = [\n  {},\n]", items.join(",\n  ")));
        } else if !items.is_empty() {
            self.line(short);
        }
    }

    fn place(&mut self, place: &Place) {
        place.project.iter().for_each(|project| self.text_field("project", project));
        place.name_environment().iter().for_each(|environment| self.text_field("environment", environment));
    }

    fn consumer(&mut self, id: &ConsumerId, consumer: &Consumer) {
        let table = format!("{}s.{}", consumer.noun(), write_key(id));
        self.line(format_args!("\n[{table}]"));

        if let Some(app) = &consumer.app {
            self.place(&app.place);
            self.list_field("allow", &app.allowed);
        }

        let listed = consumer.bindings.iter().filter(|(name, target)| !consumer.is_own_binding(name, &target.value));
        let (stores, others): (Vec<_>, Vec<_>) = listed.partition(|(name, target)| target.value.has_default_name(name));
        self.list_field("stores", stores.iter().map(|(_, target)| &target.value));
        for (name, target) in others {
            self.text_field(&format!("bindings.{}", write_key(name)), &target.value);
        }
        self.list_field("readers", consumer.readers.keys());

        let access = &self.cluster.access;
        if let Some(app) = &consumer.app
            && let Some(store) = access.stores.get(&app.store)
            && access.list_apps_of(&app.store).len() == 1
        {
            self.store(&table, &app.store, store);
        }
    }

    /// Writes a store's keys into the open table. Rotations come last, because each opens a table of its own.
    fn store(&mut self, table: &str, name: &StoreName, store: &Store) {
        for (member, roles) in &store.roles {
            let key = format!("roles.{}", write_key(member));
            match Vec::from_iter(roles.keys())[..] {
                [role] => self.text_field(&key, role),
                _ => self.list_field(&key, roles.keys()),
            }
        }

        if store.scopes.value.is_empty() {
            self.line("scopes = []");
        } else if store.scopes.value != self.cluster.access.default_scopes(name) {
            self.list_field("scopes", name_scopes(store.scopes.value));
        }
        if let Some(domain) = &store.domain
            && !self.cluster.is_in_environment(store)
            && (!domain.value.is_global() || domain.value.as_str() != self.cluster.account.default_domain)
        {
            self.text_field("domain", &domain.value);
        }

        if let Some(rollout) = &store.rollout {
            self.rollout(&rollout.value);
        }
        for (secrets, schedule) in &store.rotations {
            self.line(format_args!("\n[[{table}.rotations]]"));
            self.list_field("secrets", secrets);
            self.schedule(&schedule.value);
        }
    }

    fn rollout(&mut self, plan: &v1::RolloutPlan) {
        self.list_field("rollout.stages", &plan.stages);
        self.text_field("rollout.soak", format_duration(plan.soak_ms));
        if plan.failures > 1 {
            self.line(format_args!("rollout.failures = {}", plan.failures));
        }
        if plan.silent_edges > 0 {
            self.line(format_args!("rollout.silent_edges = {}", plan.silent_edges));
        }
        if plan.strict {
            self.line("rollout.strict = true");
        }
    }

    fn schedule(&mut self, schedule: &v1::RotatorSchedule) {
        for (key, millis) in [
            ("every", Some(schedule.every_ms)),
            ("overlap", Some(schedule.overlap_ms)),
            ("quiet_period", schedule.quiet_period_ms),
            ("deadline", schedule.deadline_ms),
        ] {
            if let Some(millis) = millis {
                self.text_field(key, format_duration(millis));
            }
        }
        if !schedule.window.is_empty() {
            self.text_field("window", &schedule.window);
        }
    }

    fn rule(&mut self, rule: &Rule) {
        match &rule.gives {
            Gives::Consumer(consumer) => self.text_field("consumer", consumer),
            Gives::Login(login) => {
                self.text_field("member", &login.member);
                self.text_field("lifetime", format_duration(login.lifetime_ms));
                if login.logins_max != defaults::LOGINS_MAX {
                    self.line(format_args!("logins_max = {}", login.logins_max));
                }
                if login.logins_per_minute != defaults::LOGINS_PER_MINUTE {
                    self.line(format_args!("logins_per_minute = {}", login.logins_per_minute));
                }
            }
        }
        for (name, value) in &rule.claims {
            self.text_field(&format!("claims.{}", write_key(name)), value);
        }
    }
}

fn write_key(name: impl Display) -> String {
    let name = name.to_string();
    let is_bare = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_');
    if is_bare { name } else { quote(name) }
}

/// Writes a TOML string on one line. Invisible characters are escaped, so that a reviewer sees them.
fn quote(value: impl Display) -> String {
    let mut quoted = String::from('"');
    for character in value.to_string().chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            _ if is_visible(character) => quoted.push(character),
            _ => quoted += &format!("\\U{:08X}", u32::from(character)),
        }
    }
    quoted + "\""
}
