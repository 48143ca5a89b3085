//! Runs `join`. The node enrols in this process, so errors reach the terminal and the token is never copied to disk.

use std::{path::Path, time::Duration};

use cli_core::{Failure, Global, JoinArgs, failed, misused, system::quote_for_shell};
use enrol::identity::require_working_keepers;
use enrol::{EnrolError, Layout, Proof};
use keeper::KeyStore;
use runtime::{
    RealClock,
    config::{ControlConfig, EdgeConfig, HostPort},
    telemetry,
    tls::PeerCertificate,
};
use seal::JoinToken;
use startup::joining;
use state::record::SignerSetRecord;
use wire::{ErrorKind, internal::DescribeJoinReply};

use super::{
    config_file::{ConfigFile, print_dry_run},
    keepers,
    machine::Machine,
    settings,
};

/// The maximum difference between a joining control node's clock and the cluster's.
const CLOCK_SKEW_MAX_MS: u64 = 1000;

struct Join<'a> {
    machine: Machine<'a>,
    arguments: &'a JoinArgs,
    token: JoinToken,
    role: &'static str,
    /// The relays or control nodes in the options, or else the control nodes in the token.
    upstreams: Vec<HostPort>,
}

pub(crate) async fn run(global: &Global, arguments: &JoinArgs) -> Result<(), Failure> {
    let join = Join::read(global, arguments)?;
    let _lock = if arguments.machine.dry_run { None } else { Some(join.machine.lock()?) };
    let file = ConfigFile::read(&join.machine, join.role)?;
    if join.role == "control" {
        Box::pin(join.set_up_control(file)).await
    } else {
        Box::pin(join.set_up_edge(file)).await
    }
}

impl<'a> Join<'a> {
    fn read(global: &Global, arguments: &'a JoinArgs) -> Result<Self, Failure> {
        if arguments.token_file.to_string_lossy().starts_with(JoinToken::PREFIX) {
            return Err(Failure::usage("pass the token in a file or on stdin, because other users can see arguments"));
        }

        let machine = Machine::inspect(global, &arguments.machine)?;
        let options = &arguments.machine;

        let bytes = cli_core::value::read(
            Some(&*arguments.token_file).filter(|file| *file != Path::new("-")),
            "join token",
            global.timeout,
        )?;
        let text = types::decode_text(&bytes).map_err(misused)?;
        // Search for the token, because the file may hold the whole output of `node token create`.
        let text = text
            .split(|c: char| c.is_whitespace() || c == '"')
            .find(|word| word.starts_with(JoinToken::PREFIX))
            .unwrap_or(&text);
        let token = JoinToken::parse(text).map_err(misused)?;

        // The token ends with hints: `@ROLE@ADDRESS@ADDRESS…`.
        let mut hints = text.split('@').skip(1);
        let role = hints.next().and_then(|hint| ["control", "edge", "relay"].into_iter().find(|role| *role == hint));
        let chosen: Vec<_> = arguments.relay.iter().chain(&arguments.control).map(String::as_str).collect();
        let addresses = if chosen.is_empty() { hints.collect() } else { chosen };
        let role = match role {
            Some(role) if !addresses.is_empty() => role,
            _ => {
                return Err(Failure::usage(
                    "this token lacks its role or addresses: it is truncated, or `cinnabar cluster level` is below 9",
                ));
            }
        };

        let is_for_control = options.dashboard_cert.is_some() || options.dashboard_url.is_some();
        let unsupported = match role {
            "control" => (!arguments.relay.is_empty()).then_some("--relay"),
            "edge" if options.listen.is_some() && options.advertise.is_none() => Some("--listen without --advertise"),
            "relay" if options.advertise.is_some() => Some("--advertise"),
            _ => is_for_control.then_some("the dashboard options"),
        };
        if let Some(option) = unsupported {
            return Err(Failure::usage(format!("this token is for the role `{role}`, which does not take {option}")));
        }

        let upstreams = addresses.into_iter().map(str::parse).collect::<Result<_, _>>().map_err(misused)?;
        Ok(Self { machine, arguments, token, role, upstreams })
    }

    async fn set_up_control(mut self, mut file: ConfigFile) -> Result<(), Failure> {
        let existing = file.parse_existing::<ControlConfig>()?;
        let terms = self.fetch_terms(existing.as_ref().map(Layout::control)).await?;

        let machine = &self.machine;
        let advertise = machine
            .arguments
            .advertise
            .clone()
            .or_else(|| Some(settings::find_own_address(&self.upstreams[0])?.to_string()));
        let advertise =
            advertise.ok_or_else(|| Failure::usage("cannot find this machine's address: pass it with --advertise"))?;

        // Kept for the upgrade from 0.4.0: nodes send the name that its `join` knows.
        let shared = terms.as_ref().map_or("", |terms| &terms.settings).replace("[snapshots]", "[backups]");
        let shared = shared.parse().map_err(failed)?;
        let mut draft = settings::draft_control(machine, self.choose_name(terms.as_ref())?, &advertise, shared)?;
        draft.default_keeper = if terms.is_some() { keepers::find_tpm(machine).await? } else { None };
        draft.set("join", "voter", true);
        draft.chosen.push(("join", "voter"));
        let mut config: ControlConfig = file.decide(draft, terms.is_none())?;

        let is_new = !Layout::control(&config).is_enrolled();
        if is_new {
            settings::check_new_control(machine, &config)?;
        }
        if machine.arguments.dry_run {
            return print_dry_run(
                machine,
                &[&file],
                Vec::from_iter(is_new.then(|| "join as a control node, and become a voter".to_owned())),
            );
        }

        if is_new {
            let metrics = telemetry::init_metrics().map_err(failed)?;
            keepers::prepare(machine, &config.keeper)?;
            require_working_keepers(&KeyStore::control(&config)).await.map_err(failed)?;
            settings::install_certificate(machine)?;
            file.write()?;
            config.join.endpoints.clone_from(&self.upstreams);
            self.enrol(Box::pin(joining::control_with_token(
                &config,
                KeyStore::control(&config),
                &metrics,
                &self.token,
            )))
            .await?;
        }

        keepers::grant_access(machine, self.role, &config.keeper)?;
        machine.start_node(self.role, &config.node.data_dir, config.listen.health, is_new).await?;

        let next = "Check the voters with `cinnabar cluster status`. Run three or five: with two, losing either stops \
             all writes.";
        self.report(&settings::describe_control(&config), keepers::advise(&config.keeper), next.to_owned())
    }

    async fn set_up_edge(mut self, mut file: ConfigFile) -> Result<(), Failure> {
        let configured: Vec<_> = self.upstreams.iter().map(HostPort::to_string).collect();
        let existing = file.parse_existing::<EdgeConfig>()?;
        existing.as_ref().map_or(Ok(()), check_not_revoked)?;
        let terms = self.fetch_terms(existing.as_ref().map(Layout::edge)).await?;

        let machine = &self.machine;
        let has_relays = !self.arguments.relay.is_empty();
        let mut draft = settings::draft_edge(machine, self.role, self.choose_name(terms.as_ref())?)?;
        draft.default_keeper = if terms.is_some() { keepers::find_tpm(machine).await? } else { None };
        draft.set("control", if has_relays { "relays" } else { "endpoints" }, configured);
        if has_relays {
            draft.chosen.push(("control", "relays"));
        } else if !self.arguments.control.is_empty() {
            draft.chosen.push(("control", "endpoints"));
        }
        let exposed = match &machine.arguments.advertise {
            Some(text) => Some(settings::expose_edge(machine, &mut draft, text)?),
            None => None,
        };
        let mut config: EdgeConfig = file.decide(draft, terms.is_none())?;

        let is_new = !Layout::edge(&config).is_enrolled();
        if is_new {
            settings::check_new_edge(&config)?;
        } else if config.control.relays.is_empty() {
            self.warn_of_unknown_addresses(&config, &file.path)?;
        }
        if machine.arguments.dry_run {
            return print_dry_run(
                machine,
                &[&file],
                Vec::from_iter(is_new.then(|| format!("join as the {} {}", self.role, config.node.name))),
            );
        }

        if is_new {
            let metrics = telemetry::init_metrics().map_err(failed)?;
            keepers::prepare(machine, &config.keeper)?;
            require_working_keepers(&KeyStore::edge(&config)).await.map_err(failed)?;
            file.write()?;
            config.join.endpoints.clone_from(&self.upstreams);
            self.enrol(Box::pin(joining::edge_with_proof(
                &config,
                KeyStore::edge(&config),
                &metrics,
                Proof::JoinToken(&self.token),
            )))
            .await?;
        }

        keepers::grant_access(machine, self.role, &config.keeper)?;
        machine.start_node(self.role, &config.node.data_dir, config.listen.health, is_new).await?;

        let dir = quote_for_shell(&machine.locate(""));
        let socket = quote_for_shell(&machine.locate("edge.sock"));
        let next = match &config.relay {
            Some(relay) => {
                format!("Add edges behind it with `cinnabar join TOKEN_FILE --relay HOST:{}`.", relay.listen.port())
            }
            None if machine.has_systemd() => {
                "Let an application read here: cinnabar app allow NAME --user USER".to_owned()
            }
            None => format!(
                "Then:\n  cinnabar app allow NAME --user USER --dir {dir}\n  cinnabar exec NAME --edge {socket} \
                 -- COMMAND"
            ),
        };

        let mut facts = vec![(self.role, config.node.name.to_string()), ("keeper", keepers::describe(&config.keeper))];
        facts.extend(exposed.map(|address| ("lookups", format!("https://{address}"))));
        self.report(&facts, keepers::advise(&config.keeper).filter(|_| !config.only_relays()), next)
    }

    /// Checks the token with the cluster, and moves the upstream that responded to the front. Returns `None` if an
    /// earlier run has used the token, or may have.
    async fn fetch_terms(&mut self, earlier: Option<Layout>) -> Result<Option<DescribeJoinReply>, Failure> {
        if let Some(layout) = earlier.as_ref().filter(|layout| layout.is_enrolled()) {
            let certificate = layout.certificate().map_err(failed)?;
            if certificate.identity.cluster() != self.token.cluster() {
                return Err(Failure::usage("this machine's node belongs to another cluster, so nothing was changed"));
            }

            let data = self.machine.locate_data(self.role);
            // Reject a control node that joined before the cluster was restored, because such nodes could form a second
            // cluster. The cluster id stays the same across a restore, so detect this by comparing the hashes of the
            // first signer set.
            let pinned = runtime::read_checked_file(&layout.signers).map_err(failed)?;
            let signers = self.token.signers();
            let is_same = pinned.trim_ascii() == signers.to_string().as_bytes()
                || SignerSetRecord::decode(&pinned).is_ok_and(|set| set.hash(self.token.cluster()) == signers);
            if self.role == "control" && !is_same {
                return Err(Failure::usage(format!(
                    "this node is from before a restore, and must not start: move {data} aside, then join again"
                )));
            }

            self.check_still_member(&certificate, &data).await?;
            self.machine.out.say("this node has already joined, so the token was not used");
            return Ok(None);
        }

        self.machine.out.say(&format!("contacting {}", self.upstreams[0]));
        let sent_ms = RealClock::wall_millis();
        let (upstream, terms) =
            match enrol::describe_token(&self.token, None, &self.upstreams, &RealClock::new(), self.machine.timeout)
                .await
            {
                Err(EnrolError::Rejected { .. }) if earlier.is_some() && !self.machine.arguments.dry_run => {
                    return Ok(None);
                }
                described => described.map_err(failed)?,
            };

        let skew_ms = sent_ms.saturating_sub(terms.now_ms).max(terms.now_ms.saturating_sub(RealClock::wall_millis()));
        if self.role == "control" && skew_ms > CLOCK_SKEW_MAX_MS {
            let skew = types::roughly(Duration::from_millis(skew_ms));
            return Err(Failure::failed(format!(
                "this machine's clock differs from the cluster's by {skew}: synchronise them with NTP"
            )));
        }

        self.upstreams.sort_by_key(|other| *other != upstream);
        Ok(Some(terms))
    }

    /// A node that was removed while it was stopped does not know that.
    async fn check_still_member(&self, certificate: &PeerCertificate, data: &str) -> Result<(), Failure> {
        let timeout = self.machine.timeout;
        match enrol::describe_token(&self.token, Some(certificate), &self.upstreams, &RealClock::new(), timeout).await {
            Ok((_, reply)) if !reply.node_removed => Ok(()),
            Ok(_) => Err(reject_removed(data)),
            Err(EnrolError::Rejected { .. }) => Err(Failure::failed(
                "this node has already joined, but the control node does not confirm that it is still a member: see \
                 `cinnabar node list`",
            )),
            Err(error) => Err(Failure::with_kind(
                ErrorKind::Unavailable,
                format!("cannot tell whether this node is still a member: {}", types::with_causes(&error)),
            )),
        }
    }

    /// Warns about control node addresses that the edge does not know. An edge that was offline while the cluster grew
    /// cannot discover the new control nodes once the old ones are down.
    fn warn_of_unknown_addresses(&self, config: &EdgeConfig, file: &str) -> Result<(), Failure> {
        let discovered = enrol::Peers::read(&Layout::edge(config).discovered_peers()).map_err(failed)?;
        let known: Vec<_> = discovered.addresses().chain(config.control.upstreams()).collect();
        for address in self.upstreams.iter().filter(|address| !known.contains(address)) {
            self.machine.out.warn(&format!(
                "if this node cannot connect, add {address} to `control.endpoints` in {file}, and restart it"
            ));
        }
        Ok(())
    }

    fn choose_name<'b>(&'b self, terms: Option<&'b DescribeJoinReply>) -> Result<Option<&'b str>, Failure> {
        let assigned = terms.map(|terms| terms.name.as_str()).filter(|name| !name.is_empty());
        let chosen = self.machine.arguments.name.as_deref();
        match (assigned, chosen) {
            (Some(assigned), Some(chosen)) if assigned != chosen => {
                Err(Failure::usage(format!("the token names this node {assigned}: omit --name")))
            }
            (assigned, chosen) => Ok(assigned.or(chosen)),
        }
    }

    /// Joins with a timeout. A server retries indefinitely, but a command must return.
    async fn enrol<T>(&self, joining: impl Future<Output = Result<T, Failure>>) -> Result<(), Failure> {
        let timed_out = |_| {
            Failure::deadline(
                "no control node admitted this node in time: check `cinnabar doctor`, then run this command again",
            )
        };
        tokio::time::timeout(self.machine.timeout.saturating_mul(3), joining).await.map_err(timed_out)?.map(drop)
    }

    fn report(&self, facts: &[(&str, String)], on_keepers: Option<String>, next: String) -> Result<(), Failure> {
        let file = &self.arguments.token_file;
        let mut advice = vec![next];
        advice.extend(on_keepers);
        if file.is_file() {
            advice.push(format!("Delete {}: a token with uses left lets anyone join.", file.display()));
        }

        self.machine.report(self.machine.out, &[self.role], facts, &advice)
    }
}

fn check_not_revoked(config: &EdgeConfig) -> Result<(), Failure> {
    let data = &config.node.data_dir;
    if data.join(enrol::REVOKED_FILE).exists() {
        return Err(reject_removed(&data.display().to_string()));
    }
    Ok(())
}

fn reject_removed(data: &str) -> Failure {
    Failure::usage(format!(
        "this node was removed or revoked, so nothing was changed: stop it, delete {data}, and join again"
    ))
}
