//! Runs `app delete`, and undoes it.

use cli_core::{AppDelete, Failure, Session};
use types::join_first;
use wire::v1;

use super::local_edge;
use crate::commands::deletion;

const NAMED_MAX: usize = 20;

pub(super) async fn run(session: &Session, arguments: &AppDelete) -> Result<(), Failure> {
    let client = session.control()?;
    let name = &arguments.app;
    let consumer = Some(session.consumer(name)?);
    let shown = client.show_app(v1::ShowAppRequest { consumer: consumer.clone() }).await?;
    let app = shown.app.clone().unwrap_or_default();
    let store = &app.store_name;

    // Say what cannot be undone before anything is deleted.
    let deletes_store = !store.is_empty() && !shown.store_is_shared;
    let preview =
        if deletes_store { deletion::preview(&client, &session.store(&app.store_id)?, Vec::new()).await } else { None };
    let mut description =
        format!("this deletes the app {name}, and permanently revokes its tokens, read grants and issuer rules");
    if deletes_store {
        description = format!("{description}. Also, {}", deletion::describe_store(store, preview.as_ref()));
    }
    session.prompt_to_continue(&description, arguments.yes)?;

    let reply = client.delete_app(v1::DeleteAppRequest { consumer, ..Default::default() }).await?;

    let out = session.out;
    out.say(&match (reply.store_deleted, store.is_empty()) {
        (true, _) => format!("deleted {name} and its store"),
        (false, true) => format!("deleted {name}"),
        (false, false) => format!("deleted {name}, and kept the store {store}, because others bind it"),
    });
    match preview {
        Some(preview) if preview.secrets > 0 && preview.kept == 0 => out.warn("its secrets were permanently destroyed"),
        preview => {
            out.say(&format!(
                "`cinnabar app delete {name} --undo` restores it within the retention period (see `cinnabar account \
                 quota show`), but not its tokens, read grants or issuer rules"
            ));
            preview.as_ref().and_then(deletion::describe_unreported_losses).inspect(|losses| out.warn(losses));
        }
    }

    warn_about_rules(session, name, &app.consumer.unwrap_or_default(), &shown.nodes);
    session.wait_if(arguments.wait, &client, reply.receipt).await
}

/// Rules are in each edge's own file, where the cluster can neither see nor change them.
fn warn_about_rules(session: &Session, name: &str, app: &v1::ConsumerRef, nodes: &[String]) {
    let out = session.out;
    out.warn(&format!(
        "[[peer]] and [[unit]] rules stay in each machine's edge.toml. Those without `created` would apply to a new app \
         of this name. Remove them there with `cinnabar app deny {name}`"
    ));

    for rule in local_edge::describe_rules_of(session, app) {
        out.warn(&format!("  {rule}"));
    }
    if !nodes.is_empty() {
        out.warn(&format!("  the app has read its values on: {}", join_first(nodes, NAMED_MAX)));
    }
}

pub(super) async fn undo(session: &Session, arguments: &AppDelete) -> Result<(), Failure> {
    let client = session.control()?;
    let name = &arguments.app;
    let request = v1::UndeleteAppRequest { consumer: Some(session.consumer(name)?) };
    let reply = client.undelete_app(request).await?;

    let out = session.out;
    out.say(&format!("restored {name}. Create its tokens, read grants and issuer rules again, if it had any"));
    if !arguments.wait {
        super::create::wait_briefly(session, &client, name, reply.receipt).await;
    }
    session.wait_if(arguments.wait, &client, reply.receipt).await?;

    let mut losses = Vec::new();
    if reply.secrets_lost > 0 {
        losses.push(deletion::describe_lost_secrets("STORE", reply.secrets_lost.into()));
    }
    if !reply.bindings_lost.is_empty() {
        losses.push(format!(
            "these bindings were not restored, because their targets are gone or lack the app's scope: {}",
            join_first(&reply.bindings_lost, NAMED_MAX)
        ));
    }
    if losses.is_empty() {
        Ok(())
    } else {
        Err(Failure::failed(format!("{name} is incomplete: {}", losses.join("; "))))
    }
}
