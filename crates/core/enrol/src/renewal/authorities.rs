//! Keeps a node's CA file equal to the list in its state. A control node may send a newer list with a certificate.
//! That list stays until the state catches up, but not for long.

use std::time::Duration;

use runtime::tls::trust_version;

use super::{LoopState, Renewal};
use crate::{Trust, attempt::jittered};

/// How long to trust a CA list that a control node sent but the replicated state has not confirmed. A node that was
/// down needs the list to reconnect and receive the newer state. The limit matters: a compromised control node could
/// send its own CA, which would otherwise stay trusted after that node's revocation.
const UNCONFIRMED_TRUST_TIMEOUT: Duration = Duration::from_secs(600);
/// After a CA rotation, nodes spread their renewals over this time.
const CA_ROTATION_JITTER: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct AuthoritiesState {
    /// The version of the CA list that last triggered an early renewal. Storing the version lets each CA rotation
    /// trigger its own renewal, even when two rotations happen in quick succession.
    expedited_for: Option<u32>,
    /// The monotonic time since which the CA file has held a list that the replicated state does not confirm.
    unconfirmed_since: Option<Duration>,
    /// Whether the file has changed since the TLS servers and clients loaded it.
    needs_reload: bool,
    /// The state's list in the last round.
    in_state: Option<Trust>,
    /// Whether a signer has proved that the file is newer than `in_state`.
    pub(super) is_proven: bool,
}

impl Renewal {
    pub(super) fn read_authorities(&self) -> String {
        String::from_utf8(self.identity.unsaved.read(&self.layout.tls.ca).unwrap_or_default()).unwrap_or_default()
    }

    /// Updates the CA file from the state. Schedules an early renewal if a former CA issued this node's certificate,
    /// because former CAs are trusted only for a limited time.
    pub(super) fn update_authorities(&self, progress: &mut LoopState) {
        let Some(trust) = self.trust.as_ref().and_then(|trust| trust()) else { return };
        let state = &mut progress.authorities;

        // Versions rise with each CA, unless a backup was restored.
        let before = state.in_state.replace(trust.clone());
        let replaced = before.as_ref().filter(|before| before.certificates.first() != trust.certificates.first());
        state.is_proven &= before.is_some() && replaced.is_none();
        let was_restored = replaced.is_some_and(|before| before.version >= trust.version);

        let file = self.read_authorities();
        if file != trust.pem() {
            if !was_restored && !self.should_replace_file(state, &trust, &file) {
                return;
            }
            self.identity.unsaved.put(&self.layout.tls.ca, trust.pem().into());
            state.needs_reload = true;
        }
        state.unconfirmed_since = None;
        state.is_proven = false;

        if state.needs_reload {
            if let Err(error) = self.reload_users() {
                tracing::error!(node = %self.name, %error, "cannot load the new trusted CA certificates; retrying");
                return;
            }
            state.needs_reload = false;
            tracing::info!(
                node = %self.name,
                version = trust.version,
                authorities = trust.certificates.len(),
                "updated the trusted CA certificates"
            );
        }

        if trust.has_issued(&self.identity).unwrap_or(true) {
            state.expedited_for = None;
        } else if state.expedited_for.replace(trust.version) != Some(trust.version) {
            progress.due = progress.due.min(self.now().plus(jittered(&*self.entropy, CA_ROTATION_JITTER)));
            tracing::info!(node = %self.name, "the CA was rotated; requesting a new certificate");
        }
    }

    /// Decides between the state's list and a file that differs from it. A file of the same version is forged.
    fn should_replace_file(&self, state: &mut AuthoritiesState, trust: &Trust, file: &str) -> bool {
        let now = self.clock.monotonic();
        let is_recent = now < *state.unconfirmed_since.get_or_insert(now) + UNCONFIRMED_TRUST_TIMEOUT;
        if state.is_proven && is_recent {
            return false;
        }
        if trust.supersedes(file) {
            return true;
        }
        if trust_version(file) > trust.version && is_recent {
            return false;
        }

        tracing::error!(
            node = %self.name,
            told = trust_version(file),
            version = trust.version,
            "a control node sent CA certificates that are not registered in the cluster. They are no longer trusted. \
             Check whether a control node is compromised"
        );
        true
    }
}
