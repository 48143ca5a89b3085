//! Saves in the context what a client learns about its cluster: the control nodes, and the trusted CAs.

use std::io::ErrorKind;

use client::{Update, find_cluster, merge_authorities, trust_version};
use wire::v1;

use crate::{Context, Contexts, Failure, Output, context::ContextError, session::Session};

/// Returns the callback for [`client::Config::on_update`]. A failure is only printed, because the call has succeeded.
/// A read-only context would cause that message in every command, so it does only if the program `is_lasting`.
pub(crate) fn save_updates(
    name: String,
    context: &Context,
    out: Output,
    is_lasting: bool,
) -> impl Fn(Update<'_>) + use<> {
    let cluster = find_cluster(&context.ca);
    move |update| {
        let saved = change_context(&name, |context| {
            // The name may have been given to another cluster meanwhile.
            if find_cluster(&context.ca) != cluster {
                return;
            }
            match update {
                Update::Members(members) => replace_members(context, members),
                Update::Authorities(bundle) => replace_authorities(context, bundle, out),
            }
        });
        match (saved, update) {
            (Err(error), Update::Members(_)) if is_lasting || !is_read_only(&error) => {
                out.say(&format!("cannot save the cluster's current control nodes in the context: {error}"));
            }
            (Err(error), Update::Authorities(_)) => {
                out.say(&format!("cannot update the context with the cluster's new CA: {error}"));
            }
            _ => {}
        }
    }
}

fn is_read_only(error: &ContextError) -> bool {
    let ContextError::Disk { source, .. } = error else { return false };
    matches!(source.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::ResourceBusy)
}

/// Saves the CAs in `reply`, which reflects the cluster's latest state and has arrived over a verified connection.
pub fn store_authorities(session: &Session, reply: &v1::ShowAuthorityReply) -> Result<(), Failure> {
    if session.uses_variables() {
        return Ok(());
    }

    let stored = change_context(&session.context_name()?, |context| {
        // Version 0 means that the CA was never rotated, so the context is already up to date.
        if !reply.authorities.is_empty() && (reply.version > 0 || trust_version(&context.ca) > 0) {
            replace_authorities(context, &merge_authorities(&context.ca, reply), session.out);
        }
    });
    Ok(stored?)
}

/// Writes the file only if `change` has an effect, because it may be read-only.
fn change_context(name: &str, change: impl FnOnce(&mut Context)) -> Result<(), ContextError> {
    let path = Contexts::path()?;
    let mut contexts = Contexts::load(&path)?;
    let context = contexts.choose_mut(Some(name))?;

    let before = context.clone();
    change(context);
    if *context != before {
        contexts.save(&path)?;
    }
    Ok(())
}

fn replace_members(context: &mut Context, members: &[String]) {
    let is_only_member = context.members.is_empty() && members == [context.control.clone()];
    if is_only_member {
        return;
    }

    let was_member = context.members.contains(&context.control);
    let mut addresses = members.to_vec();
    if was_member && !members.contains(&context.control) {
        // Every command would first wait for a node that is gone.
        context.control = members.first().cloned().unwrap_or_default();
    } else if !members.contains(&context.control) {
        // The first address is a load balancer or another name. The user's further ones follow the last member.
        let first_own = context.members.iter().rposition(|old| members.contains(old)).map_or(0, |last| last + 1);
        addresses.extend_from_slice(&context.members[first_own..]);
    }
    context.members = addresses;
}

fn replace_authorities(context: &mut Context, bundle: &str, out: Output) {
    let held = trust_version(&context.ca);
    let version = trust_version(bundle);
    if version < held {
        out.say(&format!(
            "the context had version {held} of the trusted CA list, but the cluster has only version {version}. The \
             context now uses the cluster's list. Unless you restored a backup, a CA may be compromised: rotate \
             the context's token and check `cinnabar cluster ca show`"
        ));
    }
    bundle.clone_into(&mut context.ca);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_node_stops_being_the_first_address_but_a_load_balancer_stays() {
        for (control, expected) in [("a:1", "b:1"), ("balancer:1", "balancer:1")] {
            let mut context = Context { control: control.into(), ..Context::default() };
            replace_members(&mut context, &["a:1".into(), "b:1".into()]);
            replace_members(&mut context, &["b:1".into(), "c:1".into()]);
            assert_eq!((context.control.as_str(), context.members.join(",")), (expected, "b:1,c:1".into()));
        }
    }

    #[test]
    fn second_load_balancer_stays() {
        let mut context = Context { control: "one:1".into(), members: vec!["two:1".into()], ..Context::default() };
        replace_members(&mut context, &["a:1".into(), "b:1".into()]);
        replace_members(&mut context, &["b:1".into(), "c:1".into()]);
        assert_eq!(context.addresses(), ["one:1", "b:1", "c:1", "two:1"]);
    }
}
