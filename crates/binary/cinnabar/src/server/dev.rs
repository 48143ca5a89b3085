//! Runs `cinnabar dev`: a whole cluster on this machine, for trying Cinnabar and developing programs against it.

use std::{
    error::Error,
    io::{self, ErrorKind, IsTerminal},
    path::Path,
    time::Duration,
};

use cli_core::{Context, Contexts, DevArgs, EdgeContext, Failure, Global, Keyboard, Output, failed};
use dev_cluster::{
    cluster::Cluster,
    prepare::{self, Admission, Ports, Shape},
    voters::{Voter, is_token_rejected},
};
use runtime::{
    DataLockError, RealClock,
    config::{LogConfig, LogFormat},
    process,
};
use seams::Clock;
use types::Position;
use wire::v1;

use super::{
    nodes::start_telemetry,
    self_test::{self, SECRET, STORE},
};

/// The context that `dev` writes.
const CONTEXT: &str = "dev";
/// The path, relative to the repository root, of the script that runs the locally built `cinnabar` binary. The commands
/// that `dev` suggests use this script if it exists.
const WRAPPER: &str = "scripts/cinnabar";
/// How often the edges' positions are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the cluster and runs the self-test, then exits (`--once`) or keeps running.
pub(crate) async fn run(global: &Global, arguments: DevArgs) -> Result<(), Failure> {
    let out = Output::new(global);
    let clock = RealClock::new();

    let admission = if arguments.prepare { Admission::Registered } else { Admission::JoinToken };
    let shape = Shape { voters: arguments.voters.unwrap_or(1), relays: arguments.relays, edges: arguments.edges };
    let prepared = prepare::prepare_shape(&arguments.data, shape, Ports::Default, admission).map_err(failed)?;
    let voters =
        if prepared.controls.len() == 1 { "1 voter".to_owned() } else { format!("{} voters", prepared.controls.len()) };
    if let Some(wanted) = arguments.voters
        && usize::from(wanted) != prepared.controls.len()
    {
        let demonstration = if wanted > 1 { " and the failover demonstration" } else { "" };
        out.warn(&format!(
            "{data} keeps its data and its {voters}. For a new cluster with {wanted}{demonstration}, run this again \
             with `--data {data}-{wanted}`",
            data = arguments.data.components().as_path().display()
        ));
    }

    if arguments.vault {
        let address = prepared.enable_vault_api().map_err(failed)?;
        out.line(&format!("for Vault's clients: VAULT_ADDR=https://{address} VAULT_CACERT={}", prepared.ca.display()))?;
    }

    if arguments.prepare {
        let data = arguments.data.display();
        let others = if arguments.relays == 0 { "the edges" } else { "the relays and the edges" };
        out.line(&format!(
            "prepared {data}: start `cinnabar server control --config {}`, then {others}",
            prepared.controls[0].display()
        ))?;
        let joining = if prepared.controls.len() > 1 { ", and to join the other voters" } else { "" };
        out.say(&format!(
            "this cluster has no account or context yet: run `cinnabar dev --data {data}` once to create them{joining}"
        ));
        return Ok(());
    }

    let filter = runtime::text_variable("CINNABAR_LOG")
        .unwrap_or_else(|| if global.verbose { "info".to_owned() } else { "error".to_owned() });
    let metrics = start_telemetry(&LogConfig { format: LogFormat::Pretty, filter })?;
    let signals = runtime::signals::listen_for_stop();

    let relays = match arguments.relays {
        0 => String::new(),
        1 => "1 relay, ".to_owned(),
        relays => format!("{relays} relays, "),
    };
    out.line(&format!(
        "cinnabar dev   {voters}, {relays}{} edges, mTLS on   data {} (kept)   DEVELOPMENT: root key is a file",
        arguments.edges,
        arguments.data.display()
    ))?;

    // Starting a cluster with many edges is slow, so allow a signal to cancel it. That is safe: no user data is written
    // yet, and the next start resumes.
    let Some(started) = signals.run_until_cancelled(Box::pin(Cluster::start(prepared, metrics))).await else {
        return Ok(());
    };
    let mut cluster = started.map_err(explain_start_failure)?;

    let keep_running = arguments.serve || !arguments.once && std::io::stdout().is_terminal();
    let result = tokio::select! {
        biased;
        () = signals.cancelled() => Ok(()),
        result = self_test_and_serve(&mut cluster, &clock, out, keep_running) => result,
    };

    // Whatever the result, drain accepted work and shut down cleanly.
    process::notify_stopping();
    cluster.stop().await;
    result
}

fn explain_start_failure(error: anyhow::Error) -> Failure {
    if is_token_rejected(&error) {
        return failed(error.context(
            "the token in keys/operator.token of the data directory is not valid. Replace it with a Super \
             Administrator's token, or start a new cluster with --data",
        ));
    }

    let is_port_in_use = |cause: &(dyn Error + 'static)| {
        cause.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::AddrInUse)
    };
    let hint = if matches!(error.downcast_ref(), Some(DataLockError::InUse { .. })) {
        "`cinnabar dev` appears to be running in this directory already. Use that cluster, stop it, or choose another \
         directory with --data"
    } else if error.chain().any(is_port_in_use) {
        "a port of this cluster is in use. Unless `cinnabar dev` is running in this directory already, another program \
         has it. Stop that, change the port in the directory's .toml files, or choose another directory with --data"
    } else {
        return failed(error);
    };
    failed(error.context(hint))
}

/// Runs the self-test. With `keep_running`, also saves the context and serves until `q` is pressed or the voter stops.
async fn self_test_and_serve(
    cluster: &mut Cluster,
    clock: &RealClock,
    out: Output,
    keep_running: bool,
) -> Result<(), Failure> {
    // A run that exits after the self-test must not replace the context of another `dev` that may still be running.
    let is_current = if keep_running { save_context(cluster)? } else { false };
    if keep_running {
        cluster.open_dashboard().await.map_err(failed)?;
    }

    self_test::run(cluster, clock, out).await.map_err(failed)?;
    process::notify_ready("serving");

    if !keep_running {
        out.say("exiting after the self-test (no terminal, or --once); use --serve to keep running");
        return Ok(());
    }

    out.line(&suggest_commands(cluster, is_current))?;
    let mut keyboard = Keyboard::open();
    out.line(&describe_sign_in(cluster).await)?;
    if keyboard.is_none() {
        out.line(&format!("  for a new link, run `{} dashboard`", command_prefix(is_current)))?;
    } else {
        let relay = if cluster.relays.is_empty() { "" } else { "   x stops or starts relay-1" };
        let voters = if cluster.sole_voter().is_some() { "" } else { " and any voter that you kill" };
        out.line(&format!("  keys: d shows a new link   k kills edge-1   r restarts it{voters}{relay}   q quits"))?;
    }

    watch(cluster, clock, out, &mut keyboard).await
}

/// Returns the start of a suggested command, including `-c dev` unless that is the current context.
fn command_prefix(is_current: bool) -> String {
    // In the root of a checkout, suggest the script that finds the build. Elsewhere, suggest the installed binary.
    let binary = if Path::new(WRAPPER).is_file() { WRAPPER } else { "cinnabar" };
    if is_current { binary.to_owned() } else { format!("{binary} -c {CONTEXT}") }
}

/// Creates a dashboard sign-in link, or explains why that failed. The cluster is usable without it.
async fn describe_sign_in(cluster: &Cluster) -> String {
    let created = match cluster.operator(1) {
        Ok(operator) => operator.create_sign_in_code(v1::CreateSignInCodeRequest {}).await,
        Err(error) => return format!("Cannot create a dashboard link: {error:#}"),
    };

    match created {
        Ok(created) => format!("Dashboard (single-use sign-in link, valid for one minute):\n  {}", created.url),
        Err(error) => format!("Cannot create a dashboard link: {error}"),
    }
}

/// Suggests commands to try next.
fn suggest_commands(cluster: &Cluster, is_current: bool) -> String {
    let last = cluster.edges.len();
    let call = command_prefix(is_current);
    let control = cluster.control_addresses()[0];
    format!(
        r#"Your turn (another terminal):
  echo API_KEY=s3cret | {call} app create shop --from -
  {call} exec shop -- printenv API_KEY
  {call} get shop API_KEY --edge edge-{last}
The same over REST, for wrangler, SDKs and curl; no token is shown:
  {call} context exec -- npx wrangler secrets-store secret list {STORE} --remote
  eval "$({call} context env)"      # then, in this shell:
  printf 'Authorization: Bearer %s' "$CLOUDFLARE_API_TOKEN" | curl -H @- --cacert "$NODE_EXTRA_CA_CERTS" \
    "$CLOUDFLARE_API_BASE_URL/accounts/$CLOUDFLARE_ACCOUNT_ID/secrets_store/stores"
A write over gRPC, in that shell; the value is in Base64:
  grpcurl -cacert "$NODE_EXTRA_CA_CERTS" -expand-headers -H 'authorization: Bearer ${{CLOUDFLARE_API_TOKEN}}' \
    -d '{{"store": {{"account": "dev", "store": "{STORE}"}}, "put": [{{"name": "{SECRET}", "value": "aGVsbG8="}}]}}' \
    {control} cinnabar.v1.Secrets/Write
"#
    )
}

/// Writes the context for the other commands to a file of mode 0600. If there is no current context, it becomes the
/// current one. Returns true if it is the current context afterwards.
fn save_context(cluster: &Cluster) -> Result<bool, Failure> {
    let edges =
        cluster.sockets().map_err(failed)?.into_iter().map(|(name, socket)| EdgeContext { name, socket }).collect();
    let addresses: Vec<_> = cluster.control_addresses().iter().map(ToString::to_string).collect();
    let context = Context {
        control: addresses[0].clone(),
        members: if addresses.len() > 1 { addresses } else { Vec::new() },
        ca: cluster.prepared().read_ca_pem().map_err(failed)?,
        token: cluster.prepared().read_operator_token().map_err(failed)?.to_string(),
        account: Some(cluster.prepared().account.to_string()),
        edges,
        ..Context::default()
    };

    Contexts::change(&Contexts::path()?, |contexts| {
        contexts.contexts.insert(CONTEXT.into(), context);
        Ok(contexts.current.get_or_insert_with(|| CONTEXT.into()) == CONTEXT)
    })
}

/// Prints each change of position and handles key presses, until `q`.
async fn watch(
    cluster: &mut Cluster,
    clock: &RealClock,
    out: Output,
    keyboard: &mut Option<Keyboard>,
) -> Result<(), Failure> {
    let mut shown: Vec<Option<Position>> = positions(cluster);
    let mut shown_voters = None;
    loop {
        let key = async {
            match keyboard {
                Some(keyboard) => keyboard.next_key().await,
                None => std::future::pending().await,
            }
        };
        let stopped = async {
            match cluster.sole_voter() {
                Some(control) => control.stopped().await,
                None => std::future::pending().await,
            }
        };
        let pressed = tokio::select! {
            biased;
            key = key => Some(key),
            reason = stopped => {
                return Err(Failure::failed(format!("the control node stopped: {reason}")));
            }
            () = clock.sleep(POLL_INTERVAL) => None,
        };

        match pressed {
            Some('q') => return Ok(()),
            Some('d') => out.line(&describe_sign_in(cluster).await)?,
            Some('k') => {
                let was_up = cluster.stop_edge(0).await;
                out.line(match (was_up, cluster.edges.len()) {
                    (false, _) => "  edge-1 is already down",
                    (true, 1) => "  edge-1 is down",
                    (true, _) => "  edge-1 is down; edge-2 is still serving",
                })?;
            }
            Some('r') => restart_nodes(cluster, clock, out).await?,
            Some('x') if !cluster.relays.is_empty() => {
                if cluster.stop_relay(0).await {
                    out.line("  relay-1 is down")?;
                } else {
                    cluster.start_relay(0).await.map_err(failed)?;
                    out.line("  relay-1 is up again")?;
                }
            }
            Some(_) | None => {}
        }

        let voters = describe_voters(cluster);
        if let Some(line) = &voters
            && voters != shown_voters
        {
            out.line(&format!("  {line}"))?;
            shown_voters = voters;
        }

        let now = positions(cluster);
        if now != shown {
            out.line(&format!("  {}", describe_positions(cluster, &now)))?;
            shown = now;
        }
    }
}

/// Starts edge-1 and the voters, as far as they are down.
async fn restart_nodes(cluster: &mut Cluster, clock: &RealClock, out: Output) -> Result<(), Failure> {
    if let Some(voters) = cluster.voters() {
        voters.all.iter_mut().try_for_each(Voter::spawn).map_err(failed)?;
    }
    if cluster.edges[0].is_some() {
        return out.line("  edge-1 is already up");
    }

    let started = clock.monotonic();
    cluster.start_edge(0).await.map_err(failed)?;
    let milliseconds = (clock.monotonic() - started).as_secs_f64() * 1e3;
    out.line(&format!("  edge-1 is up again after {milliseconds:.0} ms, from its local replica"))
}

/// Lists the voters with their process ids, so that the user can kill or freeze one.
fn describe_voters(cluster: &mut Cluster) -> Option<String> {
    let states = cluster.voters()?.all.iter_mut().map(|voter| match voter.poll_pid() {
        Some(pid) => format!("{} pid {pid}", voter.name()),
        None => format!("{} down", voter.name()),
    });
    Some(states.collect::<Vec<_>>().join("   "))
}

fn positions(cluster: &Cluster) -> Vec<Option<Position>> {
    cluster.edges.iter().map(|edge| edge.as_ref().and_then(|edge| edge.status().position)).collect()
}

fn describe_positions(cluster: &Cluster, edges: &[Option<Position>]) -> String {
    let head = cluster.sole_voter().map(|control| format!("control {}", control.position()));
    let held = edges.iter().enumerate().map(|(number, position)| match position {
        Some(position) => format!("edge-{} {position}", number + 1),
        None => format!("edge-{} down", number + 1),
    });
    head.into_iter().chain(held).collect::<Vec<_>>().join("   ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dev_cluster_keeps_its_identity_across_runs() {
        runtime::tls::install_provider();
        let dir = tempfile::tempdir().unwrap();
        let first = prepare::prepare(dir.path(), 2, Ports::Default, Admission::Registered).unwrap();
        assert!(dir.path().join("control.toml").exists());
        let control = std::fs::read(&first.controls[0]).unwrap();
        let root = std::fs::read(dir.path().join("keys/root.key")).unwrap();

        let second = prepare::prepare(dir.path(), 2, Ports::Default, Admission::Registered).unwrap();
        assert_eq!(first.account, second.account);
        assert_eq!(control, std::fs::read(&second.controls[0]).unwrap());
        assert_eq!(root, std::fs::read(dir.path().join("keys/root.key")).unwrap());
    }
}
