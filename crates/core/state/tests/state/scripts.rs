//! Golden scripts: commands and their results. To regenerate the expected output, set `UPDATE_GOLDENFILES=1` and review
//! the diff.
//!
//! A prefix names the principal (`alice:`, `node1:`, `system:`). Without a prefix it is `root`. `wait 5m` moves the
//! clock. `request=ID/CONTENT` gives a command a request id. The output is the reply or the rejection. The tag
//! `[changes]` adds the change set, and `[audit]` adds the audit entry. Ids are shown as the names that they were made
//! from. Each command also goes to a follower, which must then hold the same records.

mod apps;
mod arguments;
mod domains;
mod entries;
mod queries;
mod rotation;
mod values;
mod workers;

use std::{collections::BTreeMap, error::Error, fmt::Write as _};

use goldenscript::{Argument, Command as Line, Context, Runner};
use state::{
    Applied, ChangePhase, CommandBody, FormatError, JobId, KekStep, LimitsEdit, MemberChange, MemberNote, NewEpoch,
    NewJoinToken, NewSignerSet, PointerMove, Principal, Reminder, ReminderEdit, ReportedRead, RequestKey, Rewrap,
    Stage,
    limits::Quota,
    record::{BoundTo, MemberKey, SetSignature, WrappedDek},
};
use types::{AccountId, Comment, ConsumerKind, KekEpoch, KeyDomain, LogIndex, NodeId, UnixMillis, ValueId, Version};

use self::{
    arguments::{
        Args, create_token_with, duration, enrol, grant, grants, holder, member, role, rotate_authority, signer_set,
    },
    entries::format_entry,
};
use super::fixture::{
    Fixture, account, dek, envelope, hash, id, init, new_dek, new_node, new_secret, operator, request, scopes, sealed,
    secret, store, token,
};

type Failure = Box<dyn Error>;

macro_rules! scripts {
    ($($name:ident;)*) => {
        $(
            #[test]
            pub(crate) fn $name() {
                let path = concat!("tests/scripts/", stringify!($name));
                goldenscript::run(&mut Script::new(), path).expect("the script gives other output");
            }
        )*
    };
}

scripts! {
    accounts_and_stores;
    secret_edits;
    secrets_and_versions;
    values_together;
    pointers;
    bindings;
    shadowing;
    app_lifecycle;
    app_rights;
    consumers_and_tokens;
    roles;
    operators;
    quotas;
    requests;
    data_keys;
    key_domains;
    backups;
    sessions;
    kek_epochs;
    root;
    rotation;
    nodes_and_signers;
    levels;
    members;
    token_terms;
    limits;
    undelete;
    deleted_stores;
    undelete_shares;
    reminders;
    enrolment;
    authorities;
    lost_nodes;
    departures;
    cascades;
    audit;
    rights;
    store_scopes;
    readers;
    workers;
    worker_changes;
}

struct Script {
    fixture: Fixture,
    /// Maps each hex id to the name that it was derived from.
    names: BTreeMap<String, String>,
}

impl Script {
    fn new() -> Self {
        Self { fixture: Fixture::empty(), names: BTreeMap::new() }
    }

    /// Parses a script line into a command.
    fn body(&mut self, line: &Line, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
        let now = self.fixture.clock;
        Ok(match line.name.as_str() {
            "init" => {
                let mut init = init();
                if let Some(level) = args.number("level")? {
                    init.settings.feature_level = types::FeatureLevel::new(level as u32);
                }
                CommandBody::InitCluster(Box::new(init))
            }
            "create-account" => {
                let name = args.next()?;
                CommandBody::CreateAccount { account: account(&name), name: name.parse()? }
            }
            "create-store" => {
                let account = args.account()?;
                let name = args.next()?;
                let store = store(&args.key("id").unwrap_or_else(|| name.clone()));
                CommandBody::CreateStore { account, store, name: name.parse()? }
            }
            "delete-store" => {
                let (account, store) = args.account_and_store()?;
                CommandBody::DeleteStore { account, store, force: args.flag("force") }
            }
            "undelete-store" => {
                let (account, store) = args.account_and_store()?;
                CommandBody::UndeleteStore {
                    account,
                    store,
                    name: args.key("name").map(|name| name.parse()).transpose()?,
                }
            }
            "set-quota" => {
                let account = args.account()?;
                let secrets = args.number("secrets")?;
                let quota = match (secrets, args.number("stores")?, args.number("bytes")?) {
                    (None, None, None) => None,
                    (secrets, stores, bytes) => {
                        let default = Quota::default();
                        Some(Quota {
                            secrets: secrets.map_or(default.secrets, |n| n as u32),
                            stores: stores.map_or(default.stores, |n| n as u32),
                            value_bytes: bytes.map_or(default.value_bytes, |n| n as u32),
                        })
                    }
                };
                CommandBody::SetQuota { account, quota }
            }
            "edit-quota" => {
                let account = args.account()?;
                let mut number = |name: &str| args.number(name).map(|number| number.map(|n| n as u32));
                let stores = number("stores")?;
                let secrets = number("secrets")?;
                let value_bytes = number("bytes")?;
                CommandBody::EditQuota { account, stores, secrets, value_bytes }
            }
            "create-secrets" => self.create_secrets(args)?,
            "fill" => self.fill(args)?,
            "set-value" => self.set_value(args)?,
            "set-values" => self.set_values(args)?,
            "edit-secret" => {
                let (account, store) = args.account_and_store()?;
                let secret = secret(&args.next()?);
                let scopes = args.key("scopes").map(|names| scopes(&names));
                let comment = args.key("comment").map(Comment::new).transpose()?;
                CommandBody::EditSecret { account, store, secret, scopes, comment }
            }
            "change-secret" => {
                let (account, store) = args.account_and_store()?;
                let secret = secret(&args.next()?);
                let edits = args.rest().iter().map(|text| arguments::secret_edit(text)).collect::<Result<_, _>>()?;
                CommandBody::ChangeSecret { account, store, secret, edits }
            }
            "delete-secrets" => {
                let (account, store) = args.account_and_store()?;
                let force = args.flag("force");
                let many = args.number("filled")?.unwrap_or(0);
                let mut secrets: Vec<_> = args.rest().iter().map(|name| secret(name)).collect();
                secrets.extend((0..many).map(|number| secret(&format!("S{number}"))));
                CommandBody::DeleteSecrets { account, store, secrets, force }
            }
            "duplicate-secret" => {
                let (account, store) = args.account_and_store()?;
                let source = secret(&args.next()?);
                let source_version = args.version("version")?.unwrap_or(Version::new(1));
                let value = self.value(account, args)?;
                let item = new_secret(&args.next()?, &args.key("scopes").unwrap_or("workers".into()), value);
                CommandBody::DuplicateSecret { account, store, source, source_version, item, new_dek: None }
            }
            "move-pointer" => {
                let (account, store) = args.account_and_store()?;
                let secret = secret(&args.next()?);
                let verb = args.next()?;
                let to = match verb.as_str() {
                    "rollback" => PointerMove::Rollback { to: args.version("to")?.ok_or("rollback needs to=")? },
                    "promote" => PointerMove::Promote,
                    "revert" => PointerMove::Revert,
                    "drop-candidate" => PointerMove::DropCandidate,
                    _ => return Err("unknown verb".into()),
                };
                CommandBody::MovePointer { account, store, secret, to, expect: args.version("expect")? }
            }
            "reseal" => {
                let (account, store) = args.account_and_store()?;
                let secret = secret(&args.next()?);
                let version = args.version("version")?.unwrap_or(Version::new(1));
                let record = self.fixture.state.secret_even_deleting(store, secret)?.ok_or("no such secret")?;
                let own = self.fixture.state.version(secret, &record, version)?.map(|entry| entry.value_id);
                let replaces = match args.number("replaces")? {
                    Some(number) => ValueId::from_bytes(u128::from(number).to_be_bytes()),
                    None => own.ok_or("no such version")?,
                };
                let value = self.value(account, args)?;
                CommandBody::ResealValue { account, store, secret, version, replaces, value }
            }
            "create-consumer" => CommandBody::CreateConsumer { consumer: args.consumer()? },
            "delete-consumer" => CommandBody::DeleteConsumer { consumer: args.consumer()? },
            "create-consumer-token" => {
                let consumer = args.consumer()?;
                let name = args.next()?;
                CommandBody::CreateConsumerToken {
                    consumer,
                    token: token(&name),
                    hash: hash(&args.key("hash").unwrap_or(name)),
                    expires: args.time("expires", now)?,
                }
            }
            "roll-consumer-token" => {
                let consumer = args.consumer()?;
                let replaces = token(&args.next()?);
                let name = args.next()?;
                CommandBody::RollConsumerToken {
                    consumer,
                    replaces,
                    token: token(&name),
                    hash: hash(&name),
                    expires: args.time("expires", now)?,
                    old_until: args.time("old-until", now)?,
                }
            }
            "revoke-consumer-token" => {
                CommandBody::RevokeConsumerToken { consumer: args.consumer()?, token: token(&args.next()?) }
            }
            "bind" => {
                let consumer = args.consumer()?;
                let name = args.parse()?;
                let store = store(&args.next()?);
                let target = match args.0.next_pos() {
                    Some(name) => BoundTo::Secret(secret(name)),
                    None => BoundTo::Store(store),
                };
                CommandBody::Bind { consumer, name, store, target, replace: args.flag("replace") }
            }
            "unbind" => CommandBody::Unbind { consumer: args.consumer()?, name: args.parse()? },
            "mint-dek" => {
                let account = args.account()?;
                let name = args.next()?;
                let replaces = match args.key("replaces") {
                    Some(name) => Some(dek(&name)),
                    None => self.fixture.current_dek(account),
                };
                let epoch = KekEpoch::new(args.number("epoch")?.unwrap_or(1) as u32);
                let grace = args.key("grace").is_none_or(|grace| grace != "no");
                CommandBody::MintDek { account, dek: new_dek(dek(&name), epoch, replaces), grace }
            }
            "rewrap-deks" => {
                let account = args.account()?;
                let from = args.number("from")?.ok_or("from= is missing")?;
                let to = args.number("to")?.ok_or("to= is missing")?;
                let item = |name: &String| Rewrap {
                    account,
                    dek: dek(name),
                    from: KekEpoch::new(from as u32),
                    wrap: WrappedDek {
                        domain: KeyDomain::global(),
                        epoch: KekEpoch::new(to as u32),
                        bytes: vec![to as u8; 64],
                    },
                };
                CommandBody::RewrapDeks { items: args.rest().iter().map(item).collect() }
            }
            "kek" => {
                let verb = args.next()?;
                let number = args.parse::<u32>()?;
                let envelopes = args
                    .rest()
                    .iter()
                    .map(|name| Ok((holder(name)?, envelope(1).1)))
                    .collect::<Result<_, Failure>>()?;
                let step = match verb.as_str() {
                    "announce" => KekStep::Announce { commitment: [number as u8; 32], envelopes },
                    "add-envelopes" => KekStep::AddEnvelopes { envelopes },
                    "activate" => KekStep::Activate,
                    "retire" => KekStep::Retire,
                    "destroy" => KekStep::Destroy,
                    _ => return Err("unknown verb".into()),
                };
                CommandBody::KekEpoch { domain: KeyDomain::global(), epoch: KekEpoch::new(number), step }
            }
            "register-node" => {
                let number = args.parse()?;
                let name = args.next()?;
                let role = role(&args.next()?);
                let mut node = new_node(number, &name, role);
                if let Some(key) = args.number("key")? {
                    node.public_key = vec![key as u8; 44];
                }
                CommandBody::RegisterNode { node }
            }
            "revoke-node" | "revoke-lost-node" => {
                let node = NodeId::new(args.parse()?);
                let epoch = |number: u64| NewEpoch {
                    domain: KeyDomain::global(),
                    epoch: KekEpoch::new(number as u32),
                    commitment: [number as u8; 32],
                    envelopes: vec![envelope(1)],
                };
                let signer_set = args.key("signers").map(|spec| signer_set(&spec)).transpose()?;
                let epochs = args.number("epoch")?.map(epoch).into_iter().collect();
                match line.name.as_str() {
                    "revoke-node" => CommandBody::RevokeNode { node, epochs, signer_set },
                    _ => CommandBody::RevokeLostNode { node, epochs, signer_set },
                }
            }
            "remove-node" => CommandBody::RemoveNode { node: NodeId::new(args.parse()?) },
            "leave-cluster" => CommandBody::LeaveCluster { node: NodeId::new(args.parse()?) },
            "unlist-nodes" => CommandBody::UnlistNodes {
                nodes: args.rest().iter().map(|node| node.parse().map(NodeId::new)).collect::<Result<_, _>>()?,
            },
            "set-signers" => {
                let version = args.parse()?;
                let threshold = args.number("threshold")?.unwrap_or(1) as u32;
                let by = args.key("by").unwrap_or("1".into());
                let signature =
                    |node: &str| Ok(SetSignature { signer: NodeId::new(node.parse::<u64>()?), signature: vec![1; 64] });
                let signatures =
                    by.split(',').filter(|by| !by.is_empty()).map(signature).collect::<Result<_, Failure>>()?;
                let key = |node: &String| {
                    let node = node.parse::<u64>()?;
                    Ok(MemberKey { node: NodeId::new(node), key: [node as u8; 32] })
                };
                let keys = args.rest().iter().map(key).collect::<Result<_, Failure>>()?;
                CommandBody::SetSignerSet { set: NewSignerSet { version, threshold, keys, signatures } }
            }
            "create-join-token" => {
                let name = args.next()?;
                let role = role(&args.next()?);
                let uses = args.number("uses")?.unwrap_or(1) as u32;
                let expires = args.time("expires", now)?.unwrap_or(UnixMillis::new(now + 3_600_000));
                let node = args.key("name").map(|name| name.parse()).transpose()?;
                let labels = args.key("zone").map(|zone| ("zone".to_owned(), zone)).into_iter().collect();
                let new = NewJoinToken { id: token(&name), role, name: node, labels, uses, expires };
                CommandBody::CreateJoinToken { token: new, hash: hash(&name) }
            }
            "revoke-join-token" => CommandBody::RevokeJoinToken { token: token(&args.next()?) },
            "enrol" => enrol(args)?,
            "rotate-authority" => rotate_authority(args)?,
            "finish-authority" => CommandBody::FinishAuthority { number: args.parse()?, force: args.flag("force") },
            "change-membership" => CommandBody::NoteMembership(Box::new(MemberNote {
                node: Some(NodeId::new(args.parse()?)),
                change: MemberChange::Add { address: args.next()? },
                phase: match args.next()?.as_str() {
                    "asked" => ChangePhase::Asked,
                    "done" => ChangePhase::Done,
                    reason => ChangePhase::Failed { reason: reason.repeat(100) },
                },
            })),
            "keys" => self.rotation_body(args)?,
            "rotate-root" => CommandBody::RotateRoot,
            "note-archive" => CommandBody::NoteBackup { index: types::LogIndex::new(args.parse()?) },
            "create-code" => CommandBody::CreateSignInCode { code: hash(&args.next()?) },
            "sign-in" => CommandBody::StartSession { code: hash(&args.next()?), session: hash(&args.next()?) },
            "sign-out" => CommandBody::EndSession { session: hash(&args.next()?) },
            "retire-root-key" => CommandBody::RetireRootKey,
            "note-reads" => {
                let store = store(&args.next()?);
                // `A/web/2` means that the worker `web` has read A at node 2.
                let read = |read: &String| {
                    let [secret_name, reader, node] = read.split('/').collect::<Vec<_>>()[..] else {
                        return Err("a read is SECRET/READER/NODE".into());
                    };
                    Ok(ReportedRead {
                        store,
                        secret: secret(secret_name),
                        kind: ConsumerKind::Worker,
                        name: reader.parse()?,
                        node: NodeId::new(node.parse()?),
                    })
                };
                CommandBody::NoteReads { reads: args.rest().iter().map(read).collect::<Result<_, Failure>>()? }
            }
            "note-certificate" => {
                CommandBody::NoteCertificate { node: NodeId::new(args.parse()?), authority: args.parse()? }
            }
            "update-node" => {
                let node = NodeId::new(args.parse()?);
                let address = args.key("address");
                CommandBody::UpdateNode {
                    node,
                    address,
                    feature_level: types::FeatureLevel::new(args.number("level")?.unwrap_or(1) as u32),
                }
            }
            "create-token" => {
                let name = args.next()?;
                let expires = args.time("expires", now)?;
                let grants = grants(&args.rest())?;
                CommandBody::CreateOperatorToken {
                    token: token(&name),
                    hash: hash(&name),
                    name: name.parse()?,
                    grants,
                    expires,
                }
            }
            "create-token-with" => create_token_with(args, now)?,
            "roll-token" => {
                let replaces = token(&args.next()?);
                let name = args.next()?;
                CommandBody::RollOperatorToken {
                    replaces,
                    token: args.key("keep").map_or(token(&name), |id| token(&id)),
                    hash: hash(&name),
                    expires: args.time("expires", now)?,
                    old_until: args.time("old-until", now)?,
                }
            }
            "create-member" => {
                let member = member(&args.next()?)?;
                CommandBody::CreateMember { member, grants: grants(&args.rest())? }
            }
            "delete-member" => CommandBody::DeleteMember { member: member(&args.next()?)? },
            "grant-role" => CommandBody::GrantRole { member: member(&args.next()?)?, grant: grant(&args.next()?)? },
            "revoke-role" => CommandBody::RevokeRole { member: member(&args.next()?)?, grant: grant(&args.next()?)? },
            "edit-limits" => {
                let account = args.key("account").map(|name| account(&name));
                let mut number = |name: &str| args.number(name);
                let edit = LimitsEdit {
                    stores: number("stores")?.map(|n| n as u32),
                    secrets: number("secrets")?.map(|n| n as u32),
                    value_bytes: number("bytes")?.map(|n| n as u32),
                    tokens: number("tokens")?.map(|n| n as u32),
                    undelete_window_ms: args.time("window", 0)?.map(UnixMillis::get),
                    undelete_secrets: args.number("undelete-secrets")?.map(|n| n as u32),
                    undelete_bytes: args.number("undelete-bytes")?,
                };
                CommandBody::EditLimits { account, edit }
            }
            "undelete" => {
                let (account, store) = args.account_and_store()?;
                let secret = secret(&args.next()?);
                CommandBody::Undelete { account, store, secret }
            }
            "destroy" => {
                let (account, store) = args.account_and_store()?;
                let secret = secret(&args.next()?);
                CommandBody::Destroy { account, store, secret, version: args.version("version")? }
            }
            "create-reminded" => {
                let reminder = Reminder {
                    expires: args.time("expires", now)?,
                    rotate_every_ms: args.time("rotate", 0)?.map(UnixMillis::get),
                };
                match self.create_secrets(args)? {
                    CommandBody::CreateSecrets { account, store, items, new_dek } => {
                        let reminders = vec![reminder; items.len()];
                        CommandBody::CreateWithReminders { account, store, items, new_dek, reminders }
                    }
                    _ => return Err("not secrets".into()),
                }
            }
            "edit-reminded" => {
                let (account, store) = args.account_and_store()?;
                let secret = secret(&args.next()?);
                let time_or_never =
                    |args: &mut Args<'_>, key: &str, now| -> Result<Option<Option<UnixMillis>>, Failure> {
                        match args.key(key).as_deref() {
                            None => Ok(None),
                            Some("never") => Ok(Some(None)),
                            Some(text) => Ok(Some(Some(UnixMillis::new(now + duration(text)?)))),
                        }
                    };
                let expires = time_or_never(args, "expires", now)?;
                let rotate_every_ms = time_or_never(args, "rotate", 0)?.map(|every| every.map(UnixMillis::get));
                let comment = args.key("comment").map(Comment::new).transpose()?;
                let reminder = ReminderEdit { expires, rotate_every_ms };
                CommandBody::EditWithReminder { account, store, secret, scopes: None, comment, reminder }
            }
            "revoke-token" => CommandBody::RevokeOperatorToken { token: token(&args.next()?) },
            "edit-store" => {
                let (account, store) = args.account_and_store()?;
                CommandBody::EditStore {
                    account,
                    store,
                    scopes: scopes(&args.next()?).within(types::ScopeSet::default()),
                }
            }
            "recover-access" => {
                let name = args.next()?;
                CommandBody::RecoverAccess {
                    token: token(&name),
                    hash: hash(&name),
                    expires: args.time("expires", now)?.ok_or("no end")?,
                }
            }
            name if name.ends_with("-app") => self.parse_app_command(name, args)?,
            name if name.contains("-worker") => self.worker_body(name, args)?,
            "create-domain" | "default-domain" | "move-store" => domains::parse_body(&line.name, args)?,
            "raise-level" => CommandBody::RaiseFeatureLevel { to: types::FeatureLevel::new(args.parse()?) },
            "tick" => CommandBody::Tick,
            "step" => CommandBody::Step { job: JobId::new(LogIndex::new(args.parse()?)) },
            name => return Err(format!("unknown command {name}").into()),
        })
    }

    /// A value under the data key that `dek=` names, or else under the current one.
    fn value(&mut self, account: AccountId, args: &mut Args<'_>) -> Result<state::SealedInput, Failure> {
        let key = args.key("dek").map(|name| dek(&name)).or_else(|| self.fixture.current_dek(account));
        let length = args.number("bytes")?.unwrap_or(8) as usize;
        Ok(sealed(self.fixture.value_id(), key.unwrap_or(dek("none")), length))
    }

    /// Parses `create-secrets ACCOUNT STORE NAME... [scopes=] [dek=] [new-dek=] [bytes=]`.
    fn create_secrets(&mut self, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
        let (account, store) = args.account_and_store()?;
        let scopes = args.key("scopes").unwrap_or("workers".into());
        let replaces =
            args.key("replaces").map_or(self.fixture.current_dek(account), |name| (name != "none").then(|| dek(&name)));
        let next_dek = args.key("new-dek").map(|name| new_dek(dek(&name), KekEpoch::new(1), replaces));
        let first = self.value(account, args)?;

        let mut items = Vec::new();
        for name in args.rest() {
            let mut value = first.clone();
            value.value_id = self.fixture.value_id();
            if let Some(next_dek) = &next_dek {
                value.dek = next_dek.id;
            }
            items.push(new_secret(&name, &scopes, value));
        }
        Ok(CommandBody::CreateSecrets { account, store, items, new_dek: next_dek })
    }

    /// Parses `fill ACCOUNT STORE COUNT`, which creates COUNT secrets with one command.
    fn fill(&mut self, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
        let (account, store) = args.account_and_store()?;
        let count = args.parse::<usize>()?;
        let mut items = Vec::new();
        for number in 0..count {
            let value = sealed(self.fixture.value_id(), self.fixture.current_dek(account).ok_or("no data key")?, 8);
            items.push(new_secret(&format!("S{number}"), "workers", value));
        }
        Ok(CommandBody::CreateSecrets { account, store, items, new_dek: None })
    }

    fn set_value(&mut self, args: &mut Args<'_>) -> Result<CommandBody, Failure> {
        let (account, store) = args.account_and_store()?;
        let secret = secret(&args.next()?);
        let stage = if args.flag("candidate") { Stage::Candidate } else { Stage::Current };
        Ok(CommandBody::SetValue {
            account,
            store,
            secret,
            value: self.value(account, args)?,
            expect: args.version("expect")?,
            stage,
            scopes: args.key("scopes").map(|names| scopes(&names)),
            comment: args.key("comment").map(Comment::new).transpose()?,
            new_dek: None,
        })
    }

    fn principal(context: &Context) -> Result<Principal, Failure> {
        Ok(match context.prefix.as_deref() {
            None => operator("root"),
            Some("system") => Principal::System,
            Some(name) => match name.strip_prefix("node") {
                Some(node) => Principal::Node { node: NodeId::new(node.parse()?) },
                None => operator(name),
            },
        })
    }

    fn show(&self, context: &Context, applied: &Applied) -> Result<String, Failure> {
        let mut text = String::new();
        match &applied.result {
            Ok(reply) => writeln!(text, "{} {:?}", reply.position, reply.body)?,
            Err(rejection) => writeln!(text, "{}: {rejection}", rejection.kind)?,
        }

        if context.tags.contains("changes") {
            for change in applied.change_set.iter().flat_map(|set| &set.changes) {
                writeln!(text, "  {change:?}")?;
            }
        }
        if context.tags.contains("audit") {
            writeln!(text, "  {}", applied.audit.as_ref().map_or("no entry".into(), format_entry))?;
        }
        Ok(text)
    }

    /// Replaces ids by names.
    fn replace_ids(&self, mut text: String) -> String {
        for (hex, name) in &self.names {
            text = text.replace(hex, name);
        }
        text
    }

    /// Remembers the id that each word of the line would get, for [`Self::replace_ids`].
    fn record_names(&mut self, line: &Line, context: &Context) {
        let values = line.args.iter().filter_map(|argument| match argument {
            Argument::Positional(value) | Argument::KeyValue(_, value) => Some(value),
            _ => None,
        });
        let words = values.flat_map(|value| value.split(['/', ',']));
        let prefix = context.prefix.iter().map(String::as_str);
        for word in words.chain(prefix).chain(["root", "cluster"]).filter(|word| (1..=16).contains(&word.len())) {
            let hex = AccountId::from_bytes(id(word)).to_string();
            self.names.insert(hex, word.to_owned());
        }
    }
}

impl Runner for Script {
    type Command = Line;

    fn run(&mut self, line: &Line, context: &Context) -> Result<String, Failure> {
        self.record_names(line, context);
        let mut args = Args(line.consume_args());

        if line.name == "wait" {
            self.fixture.clock += duration(&args.next()?)?;
            return Ok(String::new());
        }

        if line.name == "distinct-tags" {
            self.fixture.has_distinct_tags = true;
            return Ok(String::new());
        }

        if let Some(shown) = self.run_query(line, &mut args)? {
            args.0.reject_next()?;
            return Ok(self.replace_ids(shown));
        }

        let key = |text: String| -> RequestKey {
            let (id, content) = text.split_once('/').unwrap_or((&text, ""));
            request(id, content)
        };
        let request = args.key("request").map(key);
        if let Some(times) = args.number("times")? {
            // Run the line this many times, and show only the last output.
            for _ in 1..times {
                let mut again = Args(line.consume_args());
                again.key("times");
                let body = self.body(line, &mut again)?;
                self.fixture.apply(Self::principal(context)?, request, body);
            }
        }

        let domain = args.key("in");
        let mut body = self.body(line, &mut args)?;
        if let Some(domain) = domain {
            body = self.put_into_domain(body, &domain)?;
        }
        args.0.reject_next()?;

        let applied = self.fixture.apply(Self::principal(context)?, request, body);
        let shown = self.show(context, &applied)?;
        Ok(self.replace_ids(shown))
    }
}

#[test]
fn format_error_reports_newer_format() {
    let error = state::record::StoreRecord::decode(&[9]).unwrap_err();
    assert_eq!(error, FormatError::Newer { what: "a store record", got: 9, known: 1 });
    assert_eq!(
        error.to_string(),
        "a store record has format 9, but this build supports up to 1; a newer Cinnabar wrote it"
    );
}
