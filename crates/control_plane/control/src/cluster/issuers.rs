//! Verifies the JWTs of unauthenticated clients, and keeps their issuers' keys current.
//!
//! Each control node fetches each issuer's keys once a minute, and immediately when it or an edge encounters an unknown
//! key. So the keys stay current while any node can reach the issuer, and each node detects its own fetch failures.
//!
//! **Invariants**
//! 1. The last good keys stay in force while a provider is down. A well-formed key set revokes every key that it lacks,
//!    even if it cannot be used itself.
//! 2. A token with a known key never waits for a provider.
//! 3. Unauthenticated clients cause at most one fetch per issuer in ten seconds. Each rejected token counts against its
//!    address.

pub(crate) mod kubernetes;
pub(crate) mod overlaps;
pub(crate) mod provider;

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, future::join_all};
use oidc::{ClusterNames, SignedToken, TokenError, ValidToken};
use runtime::{
    config::ControlConfig,
    jobs::{Job, step},
};
use state::{
    CommandBody, RuleMatch, RuleRef, State,
    record::{IssuerRecord, RuleRecord},
};
use types::{ClusterName, IssuerName, PrincipalName};
use wire::{ErrorKind, parse, parse::FieldError};

use self::kubernetes::KubernetesCluster;
use crate::{
    cluster::doctor::memory::{FetchFailure, FetchFailures},
    core::Core,
    error::ApiError,
    request::{call::Call, supervise::run_detached},
};

const FETCH_INTERVAL: Duration = Duration::from_secs(60);
const URL_INTERVAL: Duration = Duration::from_secs(15);
const NAME_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// A valid token and its matching rules, ordered by name. There is at least one rule.
pub(crate) struct Identified {
    pub(crate) token: ValidToken,
    pub(crate) rules: Vec<(RuleRef, RuleRecord)>,
}

impl Identified {
    pub(crate) fn describe_match(&self, (rule, record): &(RuleRef, RuleRecord)) -> RuleMatch {
        RuleMatch { rule: rule.clone(), made: record.made, claims: self.token.audited_claims() }
    }
}

/// Verifies a JWT and finds its matching rules in the local state. On failure, retries with the newest state.
pub(crate) async fn identify_holder(
    core: &Arc<Core>,
    call: &Call,
    text: &str,
    accept: impl Fn(SignedToken, &ClusterNames) -> Result<ValidToken, TokenError> + Send + Sync,
) -> Result<Identified, ApiError> {
    let select_rules = |state: &State, token: ValidToken| {
        Ok::<_, ApiError>(Identified { rules: token.select_rules(state.rules_of(&token.issuer)?), token })
    };

    let local = core.consensus.local_state();
    let cluster = ClusterNames::read(core.cluster, &local)?;
    if let Ok(token) = verify_on(&local, text)?.and_then(|token| accept(token, &cluster)) {
        let identified = select_rules(&local, token)?;
        if !identified.rules.is_empty() {
            return Ok(identified);
        }
    }
    drop(local);

    // The slow path consults the leader and possibly the issuer, so it is rate limited.
    core.limits.count_unknown_token(call.address)?;
    let busy = || {
        ApiError::new(ErrorKind::Busy, "this node is checking too many unknown tokens: try again")
            .with_retry_after(RETRY_AFTER)
    };
    let _permit = core.limits.try_acquire_catch_up_permit().ok_or_else(busy)?;

    let (verified, state) = verify_with_newest_keys(core, text).await?;
    let cluster = ClusterNames::read(core.cluster, &state)?;
    let message = match verified.and_then(|token| accept(token, &cluster)) {
        Ok(token) => match select_rules(&state, token)? {
            identified if !identified.rules.is_empty() => return Ok(identified),
            Identified { token, .. } => report_unmatched_token(core, call, &token)?,
        },
        Err(error) => error.to_string(),
    };

    metrics::counter!("cinnabar_control_failed_logins_total").increment(1);
    Err(ApiError::new(ErrorKind::Unauthenticated, message))
}

/// Audits a denied sign-in, and returns the error message for a valid token that matches no rule. The message does not
/// reveal what the rules require, because anyone can get a valid token from a public issuer.
fn report_unmatched_token(core: &Core, call: &Call, token: &ValidToken) -> Result<String, ApiError> {
    let issuer = &token.issuer;
    let holder = token.describe_holder();
    let holder = token.find_label().map_or_else(|| holder.clone(), |label| format!("{label} (sub={holder})"));

    let help = match token.describe_groups(1300) {
        Some(groups) => {
            if let Some(all) = token.describe_groups(32 << 10).filter(|all| *all != groups) {
                tracing::warn!(
                    %issuer,
                    holder,
                    claims = all,
                    "the claims of a denied sign-in do not fit into its error"
                );
            }
            crate::audit::note_denied_sign_in(core, call, name_login(issuer.as_str(), token)?);
            format!("The provider sent {groups}")
        }
        None => "An administrator can diagnose this with `cinnabar issuer test`".to_owned(),
    };
    Ok(format!("no rule of the issuer {issuer} matches {holder}. {help}"))
}

/// Names a login after its JWT's pipeline run or subject, so that each audit entry shows who acted.
pub(crate) fn name_login(member: &str, token: &SignedToken) -> Result<PrincipalName, FieldError> {
    let login = format!("{member}/{}", token.describe_holder());
    let labelled = token
        .find_label()
        .map(|label| format!("{label}({login})"))
        .filter(|name| name.len() <= PrincipalName::BYTES_MAX);

    let mut name = labelled.unwrap_or(login).replace(char::is_whitespace, "_");
    name.truncate(name.floor_char_boundary(PrincipalName::BYTES_MAX));
    parse::name("sub", name)
}

fn verify_on(state: &State, text: &str) -> Result<Result<SignedToken, TokenError>, ApiError> {
    Ok(SignedToken::verify(text, &state.trusted_issuers()?))
}

/// Verifies a token against the newest state, which is also returned. An unknown key triggers a fetch first.
pub(crate) async fn verify_with_newest_keys(
    core: &Arc<Core>,
    text: &str,
) -> Result<(Result<SignedToken, TokenError>, State), ApiError> {
    let state = core.newest_state().await?;
    let issuers = match verify_on(&state, text)? {
        Err(TokenError::UnknownKey { issuers, .. }) => issuers,
        verified => return Ok((verified, state)),
    };
    drop(state);

    // Fetch in a separate task, so that the fetch finishes even if the caller disconnects. The rate limit would not
    // allow an immediate second attempt.
    run_detached(core, "fetch keys", fetch_for_unknown_key(core.clone(), issuers).boxed()).await?;
    let state = core.newest_state().await?;
    Ok((verify_on(&state, text)?, state))
}

async fn fetch_for_unknown_key(core: Arc<Core>, issuers: Vec<IssuerName>) -> Result<(), ApiError> {
    // When an issuer rotates its keys, many requests arrive together. One fetches the keys while the others wait here.
    let _guard = core.limits.acquire_key_fetch_permit().await;
    for issuer in &issuers {
        let record = core.consensus.local_state().issuer(issuer)?;
        if let Some(record) = record
            && core.limits.may_fetch_keys(issuer)
        {
            refresh_or_warn(core.clone(), issuer.clone(), record).await;
        }
    }
    Ok(())
}

/// Fetches the issuers' keys in the background, because every edge can request them at the same time.
pub(crate) fn request_keys(core: &Arc<Core>, issuers: impl IntoIterator<Item = IssuerName>) {
    for issuer in issuers {
        if let Ok(Some(record)) = core.consensus.local_state().issuer(&issuer)
            && core.limits.may_fetch_keys(&issuer)
        {
            let task_core = core.clone();
            core.spawn("fetch keys", async move {
                let _guard = task_core.limits.acquire_key_fetch_permit().await;
                refresh_or_warn(task_core.clone(), issuer, record).await;
            });
        }
    }
}

async fn refresh_or_warn(core: Arc<Core>, issuer: IssuerName, record: IssuerRecord) {
    if let Err(error) = refresh_keys(&core, &issuer, &record).await {
        tracing::warn!(
            %issuer,
            reason = error.message,
            "a token is signed with an unknown key, and the issuer's keys cannot be fetched"
        );
    }
}

/// Fetches and stores an issuer's keys. A failed fetch returns an error, while a failure to store the keys is only
/// logged.
async fn refresh_keys(core: &Core, issuer: &IssuerName, record: &IssuerRecord) -> Result<(), ApiError> {
    if !record.settings.fetches_keys {
        return Ok(());
    }

    let fetched = provider::fetch_keys(core, issuer, &record.settings).await;
    let outcome = if fetched.is_ok() { "ok" } else { "failed" };
    metrics::counter!("cinnabar_control_key_fetches_total", "issuer" => issuer.to_string(), "outcome" => outcome)
        .increment(1);

    let (published, result) = match fetched {
        Ok((published, _)) => (published, Ok(())),
        Err(provider::FetchError { error, still_published }) => {
            let mut kept = record.published.clone();
            kept.keys.retain(|key| still_published.as_ref().is_none_or(|keys| keys.contains(key)));
            (kept, Err(error))
        }
    };

    if published != record.published {
        let note = CommandBody::NoteIssuerKeys { issuer: issuer.clone(), published, modified: record.modified };
        if let Err(error) = core.propose_own(note).await {
            tracing::info!(
                %issuer,
                reason = error.message,
                "could not store an issuer's new keys; retrying at the next refresh"
            );
        }
    }
    result
}

/// Starts the periodic refresh, which delivers new keys to edges and revokes withdrawn ones. Also starts the jobs that
/// watch Kubernetes' issuer URL and apply the configured cluster name.
pub(crate) fn start_jobs(core: &Arc<Core>, config: &ControlConfig) {
    // Fetch immediately at startup, because the stored keys may be old after a restore or long downtime.
    let has_issuers = core.consensus.local_state().issuers().is_ok_and(|issuers| !issuers.is_empty());
    let job = Job {
        delay: if has_issuers { Duration::ZERO } else { FETCH_INTERVAL },
        ..Job::new("fetch_issuer_keys", FETCH_INTERVAL)
    };
    core.jobs.start(job, core.clone(), |core| step(refresh_all(core)));

    if !core.key_sources.is_empty() {
        let job = Job::new("read_issuer_urls", URL_INTERVAL);
        core.jobs.start(job, core.clone(), |core| step(read_kubernetes_urls(core)));
    }
    if let Some(name) = &config.audiences.name {
        // The configuration has been checked, so only the empty name does not parse.
        let wanted = (core.clone(), name.parse().ok());
        core.leader_jobs().start(Job::new("name_cluster", NAME_INTERVAL), wanted, |(core, name)| {
            step(name_cluster(core, name.clone()))
        });
    }
}

async fn name_cluster(core: &Core, name: Option<ClusterName>) -> Result<(), ApiError> {
    let current = core.consensus.local_state().cluster_name()?.map(|record| record.name);
    if current != name {
        core.propose_own(CommandBody::NameCluster { name }).await?;
    }
    Ok(())
}

/// Tells the doctor which `iss` claim each Kubernetes cluster gives to new tokens.
async fn read_kubernetes_urls(core: &Core) -> Result<(), ApiError> {
    let issuers = core.consensus.local_state().issuers()?;
    for (issuer, _) in issuers {
        // Ignore errors, because fetching the keys from the same server reports them.
        if let Ok(Some(cluster)) = KubernetesCluster::find(core, &issuer)
            && let Ok(url) = cluster.read_issuer_url().await
        {
            core.doctor.record_issuer_url(issuer, url);
        }
    }
    Ok(())
}

/// Refreshes the keys of all issuers. A failed fetch is recorded for the doctor instead of failing the job, so the
/// other issuers stay on schedule.
async fn refresh_all(core: &Arc<Core>) -> Result<(), ApiError> {
    let issuers = core.consensus.local_state().issuers()?;
    let outcomes =
        join_all(issuers.iter().map(|(issuer, record)| refresh_keys(core, issuer, record)).collect::<Vec<_>>()).await;

    let previous_failures = core.doctor.fetch_failures();
    let mut failures = FetchFailures::new();
    for ((issuer, record), outcome) in issuers.iter().zip(outcomes) {
        match (&outcome, previous_failures.contains_key(issuer)) {
            (Err(error), false) => {
                tracing::warn!(
                    %issuer,
                    reason = error.message,
                    "cannot fetch an issuer's keys; cached keys remain valid unless known to be revoked"
                );
            }
            (Ok(()), true) => tracing::info!(%issuer, "issuer key fetching resumed"),
            _ => {}
        }

        // The doctor ignores a failure once the issuer's record has been modified. A failed fetch can itself modify the
        // record by revoking keys, so store the latest modification time.
        let current = core.consensus.local_state().issuer(issuer).ok().flatten();
        let modified = current
            .filter(|current| current.settings == record.settings)
            .map_or(record.modified, |current| current.modified);
        if let Err(error) = outcome {
            failures.insert(issuer.clone(), FetchFailure { modified, reason: error.into_public().message });
        }
    }

    core.doctor.record_fetch_failures(failures);
    Ok(())
}
