//! Runs `cluster ca show|rotate|finish`.

use std::path::Path;

use cli_core::{CaCommand, Destination, Failure, Session, trust::store_authorities};
use display::{some_or_dash, time_or_none};
use serde::Serialize;
use types::{join_first_of, to_millis};
use wire::v1;

use super::{backups, connection_line};

const NODES_SHOWN_MAX: usize = 16;

#[derive(Serialize)]
struct AuthorityRow {
    number: u32,
    issuing: bool,
    fingerprint: String,
    since: Option<String>,
    keep_until: Option<String>,
    drop_by: Option<String>,
}

/// The JSON output of `cluster ca show`, `rotate` and `finish`.
#[derive(Serialize)]
struct AuthorityReport {
    version: u32,
    exposed: bool,
    nodes: u32,
    behind: Vec<String>,
    behind_left_out: u32,
    authorities: Vec<AuthorityRow>,
}

impl From<v1::Authority> for AuthorityRow {
    fn from(authority: v1::Authority) -> Self {
        Self {
            number: authority.number,
            issuing: authority.issuing,
            fingerprint: authority.fingerprint,
            since: time_or_none(authority.since_ms),
            keep_until: time_or_none(authority.keep_until_ms),
            drop_by: time_or_none(authority.drop_by_ms),
        }
    }
}

pub(super) async fn run(session: &Session, command: CaCommand) -> Result<(), Failure> {
    match command {
        CaCommand::Show => print_authorities(session, session.fetch_authorities().await?),
        CaCommand::Export { file, force, command } => {
            let destination = Destination::choose(file.as_deref().unwrap_or(Path::new("-")), Some(force))?;
            let reply = session.fetch_authorities().await?;
            let text =
                if command { connection_line::compose(session, &reply).await? } else { client::trust_pem(&reply) };

            let mut file = destination.open()?;
            file.write(text.as_bytes())?;
            file.finish()
        }
        CaCommand::Rotate { keep, yes } => {
            let client = session.control()?;
            session.confirm("rotating the CA invalidates unused join tokens, and", yes)?;

            let keep_ms = keep.map(to_millis);
            let request = v1::RotateAuthorityRequest { keep_ms, ..Default::default() };
            let reply = client.rotate_authority(request).await?;
            store_authorities(session, &reply)?;

            session.out.say("rotated the CA; every node gets a new certificate within seconds");
            advise_reissue(session);
            session.out.say(
                "unused join tokens no longer work: create new ones. `cinnabar cluster ca show` lists the nodes \
                 that still need a new certificate, and how long the old CA stays trusted",
            );
            backups::advise_backup(session, &client, "clients will not trust a cluster restored from an older one")
                .await;

            print_authorities(session, reply)
        }
        CaCommand::Finish { force, yes } => {
            let client = session.control()?;
            session.confirm("removing trust in the old CAs", yes)?;
            let reply = client.finish_authority(v1::FinishAuthorityRequest { force, ..Default::default() }).await?;

            session.out.say("the old CAs are no longer trusted");
            advise_reissue(session);
            print_authorities(session, reply)
        }
    }
}

/// Reminds the operator to reissue consumer certificates. The cluster cannot reissue them, because it does not track
/// their holders.
fn advise_reissue(session: &Session) {
    session.out.say(
        "consumer certificates issued by an old CA will be rejected once it is no longer trusted. Reissue them \
         now, and distribute the new CA file (`cinnabar cluster ca export`) and connection line (add `--command`). \
         The cluster does not track these certificates",
    );
}

fn print_authorities(session: &Session, reply: v1::ShowAuthorityReply) -> Result<(), Failure> {
    store_authorities(session, &reply)?;

    let report = AuthorityReport {
        version: reply.version,
        exposed: reply.exposed,
        nodes: reply.nodes,
        behind: reply.behind,
        behind_left_out: reply.behind_left_out,
        authorities: reply.authorities.into_iter().map(AuthorityRow::from).collect(),
    };
    if session.out.is_json() {
        return session.out.json(&report);
    }

    if report.exposed {
        session.out.line("this CA is being rotated because a revoked node had access to its key")?;
    }
    session.out.rows(&["ca", "state", "since", "trusted until", "fingerprint"], &report.authorities, |row| {
        let state = if row.issuing { "issuing" } else { "former" };
        let until = match (&row.keep_until, &row.drop_by) {
            (_, Some(by)) => format!("at most {by}"),
            (Some(until), None) => format!("{until}, or while a node needs it"),
            (None, None) => "-".to_owned(),
        };
        vec![row.number.to_string(), state.to_owned(), some_or_dash(row.since.as_ref()), until, row.fingerprint.clone()]
    })?;

    let has_former_ca = report.authorities.len() > 1;
    if has_former_ca && report.behind.is_empty() && report.nodes > 0 {
        session.out.say(&format!("all nodes ({}) have certificates from the current CA", report.nodes));
    } else if !report.behind.is_empty() {
        let count = report.behind.len() + report.behind_left_out as usize;
        let names = join_first_of(&report.behind, NODES_SHOWN_MAX, count);
        session
            .out
            .say(&format!("{count} of {} nodes still need a certificate from the new CA: {names}", report.nodes));
    }
    Ok(())
}
