//! The key service of a control node. It chooses the data key that encrypts each value, loads the KEKs that this node
//! can use, and sends each edge its envelopes.

pub(crate) mod client_secrets;
pub(crate) mod epochs;
pub(crate) mod exposure;
pub(crate) mod jobs;
pub(crate) mod keepers;
pub(crate) mod proposals;
pub(crate) mod recipients;
pub(crate) mod recovery_key;
mod reseal;
pub(crate) mod retire;
pub(crate) mod root_key;
pub(crate) mod rotate;

use feed::Handover;
use seal::{DekWrap, Kek, KekName, NodePublicKey, RootProvider, SealError, ValueContext};
use seams::Entropy;
use state::{
    EnvelopeHolder, NewDek, NewEpoch, SealedInput, SealingDek, State,
    limits::PAGE_MAX,
    record::{DekRecord, EnvelopeRecord, KekEpochRecord, KekState, WrappedDek},
};
use types::{AccountId, DekId, Hash, KekEpoch, KeyDomain, NodeId, SecretId, SecretName, StoreId, UnixMillis, ValueId};
use wire::{ErrorKind, internal};

use self::recipients::Addressee;
use crate::{
    core::Core,
    error::{ApiError, IntoApi, broken},
};

/// The secret that a ciphertext is bound to. A value opens only with the location that it was sealed for.
#[derive(Clone, Copy)]
pub(crate) struct SecretLocation<'a> {
    pub(crate) store: StoreId,
    pub(crate) secret: SecretId,
    pub(crate) name: &'a SecretName,
}

/// Seals an account's values under its current data key in one key domain, or under a new data key.
pub(crate) struct SealingKey {
    account: AccountId,
    domain: KeyDomain,
    id: DekId,
    epoch: KekEpoch,
    wrapped: Vec<u8>,
    /// Set if the data key was newly generated. The command must then include it.
    pub(crate) new_dek: Option<NewDek>,
}

impl SealingKey {
    /// Chooses the data key for an existing store's key domain.
    pub(crate) fn for_store(
        core: &Core,
        state: &State,
        account: AccountId,
        store: StoreId,
        uses: usize,
    ) -> Result<Self, ApiError> {
        Self::choose(core, state, account, &state.domain_of_store(store)?, uses)
    }

    /// Chooses the account's current data key in this domain if it is recent enough and has `uses` left. Otherwise
    /// generates a new one.
    pub(crate) fn choose(
        core: &Core,
        state: &State,
        account: AccountId,
        domain: &KeyDomain,
        uses: usize,
    ) -> Result<Self, ApiError> {
        // `active_epoch` also loads the KEK into the key ring if the epoch was only just created.
        let epoch = active_epoch(core, state, domain)?;
        match state.sealing_dek(account, domain, now(core, state))? {
            SealingDek::Use(dek) if Self::has_uses_left(state, &dek, uses)? => Self::from_record(&dek, domain),
            SealingDek::Use(dek) => Self::mint(core, account, domain, epoch, Some(dek.id)),
            SealingDek::Mint { replaces } => Self::mint(core, account, domain, epoch, replaces),
        }
    }

    fn has_uses_left(state: &State, dek: &DekRecord, uses: usize) -> Result<bool, ApiError> {
        let max = state.settings()?.map_or(0, |settings| settings.dek_uses_max);
        Ok(state.dek_uses(dek.account, dek.id)?.saturating_add(uses as u64) <= max)
    }

    fn from_record(dek: &DekRecord, domain: &KeyDomain) -> Result<Self, ApiError> {
        let wrap = dek.wrap(domain).ok_or_else(|| {
            ApiError::new(ErrorKind::Locked, format!("data key {} is not wrapped for key domain {domain}", dek.id))
        })?;

        Ok(Self {
            account: dek.account,
            domain: domain.clone(),
            id: dek.id,
            epoch: wrap.epoch,
            wrapped: wrap.bytes.clone(),
            new_dek: None,
        })
    }

    fn mint(
        core: &Core,
        account: AccountId,
        domain: &KeyDomain,
        epoch: KekEpoch,
        replaces: Option<DekId>,
    ) -> Result<Self, ApiError> {
        let minted = core.ring.mint_dek(&*core.entropy, domain, epoch, account).into_api()?;
        let wrapped = minted.wrapped.as_bytes().to_vec();
        let wrap = WrappedDek { domain: domain.clone(), epoch, bytes: wrapped.clone() };
        let new = NewDek { id: minted.id, wraps: vec![wrap], replaces };
        Ok(Self { account, domain: domain.clone(), id: minted.id, epoch, wrapped, new_dek: Some(new) })
    }

    /// Encrypts one value for one secret. All later steps of the write handle only the ciphertext.
    pub(crate) fn seal(
        &self,
        core: &Core,
        location: SecretLocation<'_>,
        value_id: ValueId,
        plaintext: &[u8],
    ) -> Result<SealedInput, ApiError> {
        let context = self.value_context(location, value_id);
        let wrap = DekWrap { epoch: self.epoch, bytes: &self.wrapped };
        let sealed = core.ring.seal_value(&*core.entropy, &context, wrap, plaintext).into_api()?;
        Ok(SealedInput { value_id, dek: self.id, domain: self.domain.clone(), sealed })
    }

    /// Opens a value that this key has just sealed.
    fn open(
        &self,
        core: &Core,
        location: SecretLocation<'_>,
        value: &SealedInput,
    ) -> Result<seal::Plaintext, SealError> {
        let context = self.value_context(location, value.value_id);
        core.ring.open_value(&context, DekWrap { epoch: self.epoch, bytes: &self.wrapped }, &value.sealed)
    }

    fn value_context<'a>(&'a self, location: SecretLocation<'a>, value_id: ValueId) -> ValueContext<'a> {
        let SecretLocation { store, secret, name } = location;
        ValueContext { account: self.account, store, secret, name, value_id, dek: self.id, domain: &self.domain }
    }
}

/// Returns the epoch whose KEK wraps new data keys of a domain.
pub(crate) fn active_epoch(core: &Core, state: &State, domain: &KeyDomain) -> Result<KekEpoch, ApiError> {
    let active = state.active_kek_epoch(domain)?;
    let active =
        active.ok_or_else(|| ApiError::new(ErrorKind::Unavailable, "the cluster has no active key epoch yet"))?;

    if !core.ring.has_epoch(domain, active.n) {
        // A new epoch arrives with its envelope for this node, so the ring may be able to load it now.
        refresh_ring(core, state);
    }
    Ok(active.n)
}

/// Whether this node is locked. As in `/readyz`, that includes a node that holds only older key epochs.
pub(crate) fn is_locked(core: &Core) -> bool {
    core.ring.is_locked() || lacks_active_epoch(core)
}

/// Returns true if this node lacks a key epoch that new values need.
pub(crate) fn lacks_active_epoch(core: &Core) -> bool {
    let state = core.consensus.local_state();
    let now = Some((state.key_records(), core.ring.removals()));
    if *core.last_unlocked.lock() == now {
        return false;
    }

    // If the cluster has no epoch, or its records cannot be read, the operation itself reports that.
    let lacks = || find_missing_epoch(core, &state).is_ok_and(|missing| missing.is_some());
    if !lacks() {
        *core.last_unlocked.lock() = now;
        return false;
    }

    refresh_ring(core, &state);
    lacks()
}

/// Finds an active epoch that this node does not hold. A control node needs the active epoch of every domain.
pub(crate) fn find_missing_epoch(core: &Core, state: &State) -> Result<Option<KekEpochRecord>, state::RecordError> {
    Ok(all_epochs(state)?
        .into_iter()
        .find(|epoch| epoch.state == KekState::Active && !core.ring.has_epoch(&epoch.domain, epoch.n)))
}

/// Loads into the key ring every KEK that can be unwrapped with `root` or with this node's own key. If an active KEK is
/// still missing afterwards, the node is locked.
pub(crate) fn unlock(core: &Core, root: Option<&dyn RootProvider>) -> Result<(), UnlockError> {
    let ring = &core.ring;
    let state = &core.consensus.local_state();

    for epoch in all_epochs(state)? {
        if epoch.state == KekState::Destroyed || ring.has_epoch(&epoch.domain, epoch.n) {
            continue;
        }

        // Prefer the root key's envelope, and fall back to this node's.
        let commitment = Hash::from_bytes(epoch.commitment);
        if let Some(root) = root
            && let Some(envelope) = state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Root(root.root_key_id()))?
        {
            ring.unlock_kek(root, &epoch.domain, epoch.n, &commitment, &envelope.bytes)?;
        } else if let Some(envelope) = state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Node(core.node))? {
            ring.open_envelope(
                core.node,
                &core.enrolment.envelope_key(),
                &epoch.domain,
                epoch.n,
                &commitment,
                &envelope.bytes,
            )?;
        }
    }

    let Some(missing) = find_missing_epoch(core, state)? else { return Ok(()) };
    let root = match root {
        Some(root) => format!("root key {}", root.root_key_id()),
        None => "no root key".to_owned(),
    };
    Err(UnlockError::NoKey { epoch: missing.n, root })
}

/// Syncs the ring with the state: loads epochs that are sealed for this node, and unloads destroyed ones. An epoch that
/// cannot be opened is skipped. Returns the errors, which [`epochs::start_jobs`] logs.
pub(crate) fn refresh_ring(core: &Core, state: &State) -> Vec<String> {
    let epochs = match all_epochs(state) {
        Ok(epochs) => epochs,
        Err(error) => return vec![types::with_causes(&error)],
    };

    // Unload destroyed epochs, and those of deleted environments.
    for (domain, epoch) in core.ring.epochs() {
        let is_destroyed = KekEpochRecord::is_destroyed_among(&epochs, &domain, epoch) || !state.has_domain(&domain);
        if is_destroyed && core.ring.remove_kek(&domain, epoch) {
            tracing::info!(%domain, %epoch, "unloaded a destroyed key epoch");
        }
    }

    // Load new epochs from this node's envelopes.
    let mut problems = Vec::new();
    for epoch in &epochs {
        if epoch.state == KekState::Destroyed || core.ring.has_epoch(&epoch.domain, epoch.n) {
            continue;
        }

        let envelope = match state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Node(core.node)) {
            Ok(Some(envelope)) => envelope,
            Ok(None) => continue,
            Err(error) => {
                problems.push(types::with_causes(&error));
                continue;
            }
        };

        let key = &core.enrolment.envelope_key();
        let commitment = Hash::from_bytes(epoch.commitment);
        match core.ring.open_envelope(core.node, key, &epoch.domain, epoch.n, &commitment, &envelope.bytes) {
            Ok(()) => tracing::info!(domain = %epoch.domain, epoch = %epoch.n, "loaded a key epoch"),
            Err(error) => {
                problems.push(format!("epoch {} of domain {}: {}", epoch.n, epoch.domain, types::with_causes(&error)))
            }
        }
    }

    problems
}

pub(crate) fn all_epochs(state: &State) -> Result<Vec<KekEpochRecord>, state::RecordError> {
    state::read_all_pages(|after| state.all_kek_epochs(after, PAGE_MAX)).collect()
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum UnlockError {
    /// An envelope in the state does not open.
    #[error("cannot unlock")]
    Seal(#[from] SealError),
    /// This node has no key that opens the active epoch.
    #[error(
        "cannot decrypt key epoch {epoch} with this node's key and {root}: wait for an unlocked control node to \
         send the key, or install the cluster's root key on this node and restart it"
    )]
    NoKey {
        epoch: KekEpoch,
        /// Describes the root key that was tried, or its absence.
        root: String,
    },
    #[error("cannot read the key epochs")]
    Read(#[from] state::RecordError),
}

/// Gives each subscribing edge the envelopes that are sealed for it.
pub(crate) struct Envelopes;

impl Handover for Envelopes {
    fn envelopes(&self, state: &State, node: NodeId) -> Result<Vec<internal::Envelope>, state::RecordError> {
        let mut envelopes = Vec::new();
        for epoch in all_epochs(state)?.into_iter().filter(|epoch| epoch.state != KekState::Destroyed) {
            if let Some(found) = state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Node(node))? {
                let domain = epoch.domain.to_string();
                envelopes.push(internal::Envelope { domain, epoch: epoch.n.get(), envelope: found.bytes.into() });
            }
        }
        Ok(envelopes)
    }
}

/// Decrypts a value. The plaintext must never appear in a response, unless it belongs to a plain variable.
pub(crate) fn open_value(
    core: &Core,
    state: &State,
    secret: SecretId,
    record: &state::record::SecretRecord,
    entry: &state::record::VersionEntry,
) -> Result<seal::Plaintext, ApiError> {
    let gone = || ApiError::new(ErrorKind::Precondition, "the source secret's value changed concurrently: try again");
    let value = state.value(secret, entry)?.ok_or_else(gone)?;
    open_sealed(&core.ring, state, record, entry.value_id, &value)
}

pub(crate) fn open_sealed(
    ring: &seal::KeyRing,
    state: &State,
    record: &state::record::SecretRecord,
    value_id: ValueId,
    value: &state::record::ValueRecord,
) -> Result<seal::Plaintext, ApiError> {
    let dek = state.dek(record.account, value.dek)?;
    let wrap = dek.as_ref().and_then(|dek| dek.wrap(&value.domain));
    let wrap = wrap.ok_or_else(|| broken("a value's data key is missing"))?;

    let context = ValueContext {
        account: record.account,
        store: record.store,
        secret: value.secret,
        name: &record.name,
        value_id,
        dek: value.dek,
        domain: &value.domain,
    };
    ring.open_value(&context, DekWrap { epoch: wrap.epoch, bytes: &wrap.bytes }, &value.sealed).into_api()
}

/// A new key epoch: the plaintext KEK, and its envelopes for the root key, the nodes and the recovery key.
pub(crate) struct NewKek {
    pub(crate) kek: Kek,
    pub(crate) commitment: [u8; 32],
    pub(crate) envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
}

impl NewKek {
    /// Generates the KEK of the epoch `name`, and seals it for all recipients.
    pub(crate) fn generate(
        entropy: &dyn Entropy,
        root: Option<&dyn RootProvider>,
        name: &KekName<'_>,
        recipients: impl IntoIterator<Item = (seal::Recipient, NodePublicKey)>,
    ) -> Result<Self, SealError> {
        let kek = Kek::generate(entropy);
        let commitment = *seal::commitment(name, &kek)?.as_bytes();

        let mut envelopes = Vec::new();
        if let Some(root) = root {
            let wrapped = root.wrap_kek(entropy, name, &kek)?.as_bytes().to_vec();
            envelopes.push((EnvelopeHolder::Root(root.root_key_id()), EnvelopeRecord { bytes: wrapped }));
        }
        for (recipient, key) in recipients {
            let bytes = seal::seal_envelope(entropy, name, recipient, &key, &kek)?;
            envelopes.push((stored_recipient(recipient), EnvelopeRecord { bytes }));
        }

        Ok(Self { kek, commitment, envelopes })
    }
}

/// Generates a domain's next epoch, and returns it with its KEK.
pub(crate) async fn make_next_epoch(
    core: &Core,
    state: &State,
    domain: &KeyDomain,
    recipients: Vec<Addressee>,
) -> Result<(NewEpoch, Kek), ApiError> {
    let newest = all_epochs(state)?.into_iter().filter(|epoch| epoch.domain == *domain).map(|epoch| epoch.n).max();
    let exhausted = || ApiError::new(ErrorKind::Precondition, "the cluster has run out of key epoch numbers");
    let epoch = newest.map_or(Some(KekEpoch::new(1)), KekEpoch::next).ok_or_else(exhausted)?;

    let cluster = core.cluster;
    let entropy = core.entropy.clone();
    let root = root_key::open_for_sealing(core, state);
    let domain = domain.clone();
    let generate = move || {
        let root = root.as_ref().map(|root| root as &dyn RootProvider);
        let NewKek { kek, commitment, envelopes } =
            NewKek::generate(&*entropy, root, &KekName { cluster, domain: &domain, epoch }, recipients)?;
        Ok::<_, seal::SealError>((NewEpoch { domain, epoch, commitment, envelopes }, kek))
    };
    run_blocking(generate).await?.into_api()
}

/// Runs work on a blocking thread. For example, sealing an envelope takes a tenth of a millisecond, and there can be
/// thousands of them.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|_| ApiError::new(ErrorKind::Unavailable, "the node is shutting down"))
}

/// Converts a recipient to the form that the state uses in its keys.
pub(crate) const fn stored_recipient(recipient: seal::Recipient) -> EnvelopeHolder {
    match recipient {
        seal::Recipient::Node(node) => EnvelopeHolder::Node(node),
        seal::Recipient::Recovery => EnvelopeHolder::Recovery,
    }
}

/// Returns the current time for checks made before a command is proposed. `apply` repeats those checks using log time.
pub(crate) fn now(core: &Core, state: &State) -> UnixMillis {
    core.consensus.time().max(state.last_time())
}
