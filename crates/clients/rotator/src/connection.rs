//! The rotator's files and the client that is made from them, and when both are replaced.

use std::{path::Path, time::Duration};

use cli_core::{Failure, Following, RotatorRunArgs, Session, misused, rejects_caller};
use client::{Client, Config, Tls, Token};
use runtime::signals;
use wire::v1;
use zeroize::Zeroizing;

use crate::{RotatorConfig, trust_file::TrustFile};

/// How often the rotator checks that the cluster responds and accepts its token.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) struct Setup {
    pub(crate) config: RotatorConfig,
    pub(crate) client: Client,
    ca_pem: String,
    token: Zeroizing<String>,
}

impl Setup {
    pub(crate) fn load(session: &Session, arguments: &RotatorRunArgs) -> Result<Self, Failure> {
        let config: RotatorConfig = runtime::config::load(&arguments.config).map_err(misused)?;
        let config_dir = arguments.config.parent().unwrap_or(Path::new(""));

        let ca_file = config_dir.join(&config.ca_file);
        let ca_pem = std::fs::read_to_string(&ca_file)
            .map_err(|error| Failure::usage(format!("cannot read {}: {error}", ca_file.display())))?;
        let token = runtime::read_secret_file(&config_dir.join(&config.token_file)).map_err(misused)?;
        let token = Zeroizing::new(cli_core::value::decode("token", &token)?.trim().to_owned());

        let addresses: Vec<String> = match &arguments.control {
            Some(address) => vec![address.clone()],
            None => config.control.iter().map(ToString::to_string).collect(),
        };
        let trust_file = TrustFile::choose(config_dir, &addresses, &ca_pem);

        // Retry requests until the timeout. Otherwise a brief leader election could make publishing a new password fail,
        // and the rotation would have to start over.
        let out = session.out;
        let client_config = Config::tls(addresses, Tls { ca_pem: ca_pem.clone(), ..Tls::default() })
            .token(Token::new(token.clone()).map_err(misused)?)
            .control_only()
            .on_warning(move |warning| out.relay_warning(warning))
            .proxy(cli_core::read_proxy(session.global.proxy.as_deref())?)
            .timeout(Duration::from_secs(30))
            .patience(|_| true);
        let client_config = match arguments.control {
            Some(_) => client_config.only_configured_addresses(),
            None => client_config.members(trust_file.read_latest_members()).trust_file(trust_file.path()),
        };
        Ok(Self { client: Client::new(client_config).map_err(misused)?, config, ca_pem, token })
    }

    /// Waits until the files have changed, and either SIGHUP has arrived or the cluster has rejected the old token.
    /// Fails if the rotator must exit.
    pub(crate) async fn wait_for_replacement(
        &self,
        session: &Session,
        arguments: &RotatorRunArgs,
    ) -> Result<Self, Failure> {
        let mut following = Following::new(session, PROBE_INTERVAL, "reach the cluster", "the cluster responds again");
        loop {
            let probe = following.next_or_give_up(async || self.probe(session).await);
            tokio::select! {
                biased;
                () = signals::wait_for_reload() => match Box::pin(self.load_if_changed(session, arguments)).await {
                    Ok(Some(next)) => return Ok(next),
                    Ok(None) => session.out.say("the configuration has not changed"),
                    Err(failure) => {
                        session.out.warn(&format!("cannot reload the configuration; keeping the old one: {failure}"));
                    }
                },
                result = Box::pin(probe) => match result {
                    Ok(()) => {}
                    Err(failure) if failure.kind().is_some_and(rejects_caller) => {
                        let next = Box::pin(self.load_if_changed(session, arguments)).await;
                        let warn = |cause: &Failure| session.out.warn(&format!("cannot reload the configuration: {cause}"));
                        return next.inspect_err(warn).ok().flatten().ok_or(failure);
                    }
                    Err(failure) => return Err(failure),
                },
            }
        }
    }

    async fn load_if_changed(&self, session: &Session, arguments: &RotatorRunArgs) -> Result<Option<Self>, Failure> {
        runtime::config::check_rereadable(&arguments.config).map_err(misused)?;
        let next = Self::load(session, arguments)?;
        let is_same = next.config == self.config && next.ca_pem == self.ca_pem && next.token == self.token;
        if is_same {
            return Ok(None);
        }

        next.probe(session).await?;
        Ok(Some(next))
    }

    async fn probe(&self, session: &Session) -> Result<(), Failure> {
        match self.client.impatient().timeout(session.global.timeout).who_am_i(v1::WhoAmIRequest {}).await {
            Ok(_) => Ok(()),
            Err(error) if rejects_caller(error.kind()) => Err(Failure::with_kind(
                error.kind(),
                format!("{}: put a valid token in {}", error.error.message, self.config.token_file.display()),
            )),
            Err(error) => Err(error.into()),
        }
    }
}
