//! Lists the access that `apply` leaves alone, although a reader of the file might expect it to be gone. A note is
//! not a difference, because no run would remove it.

use display::format_time;
use runtime::RealClock;

use crate::{
    cluster::Cluster,
    model::{AccessFile, Gives},
    names::MemberId,
};

pub(crate) fn list_unmanaged(file: &AccessFile, cluster: &Cluster) -> Vec<String> {
    let now_ms = RealClock::wall_millis();
    let mut notes = Vec::new();

    for (consumer, grants) in &cluster.temporary_grants {
        for (member, expires_ms) in grants.iter().filter(|(_, expires_ms)| **expires_ms > now_ms) {
            notes.push(format!("{member} has a temporary read grant on {consumer} until {}", format_time(*expires_ms)));
        }
    }

    for held in &cluster.token_roles {
        if file.owns.own_store(&held.store) && held.expires_ms.is_none_or(|expires_ms| expires_ms > now_ms) {
            notes.push(format!("the token {} has the fixed role {} on {}", held.token, held.role, held.store));
        }
    }

    for (id, names) in &cluster.dangling_bindings {
        let Some(consumer) = file.access.consumers.get(id) else { continue };
        for name in names.iter().filter(|name| !consumer.bindings.contains_key(name)) {
            notes
                .push(format!("the binding {name} of {id} has a deleted target, and works again if that is undeleted"));
        }
    }

    for (id, rule) in &cluster.access.rules {
        if let Gives::Login(login) = &rule.value.gives
            && is_mistaken_for_owned(file, cluster, &login.member)
        {
            notes.push(format!("the rule {id} stays, because {} is not this account's alone", login.member));
        }
    }

    notes.extend(cluster.sight.describe_limit().map(|limit| format!("not compared: {limit}")));
    notes
}

/// Whether `owns` matches a cluster member whose rules the file does not own. The pattern `*` matches every other
/// account's members too, so it counts only for those with access here.
fn is_mistaken_for_owned(file: &AccessFile, cluster: &Cluster, member: &MemberId) -> bool {
    if file.access.members.contains_key(member) || cluster.has_to_itself(member) {
        return false;
    }
    file.owns.match_name(member.name.as_str()) && (cluster.has_access_here(member) || !file.owns.match_everything())
}
