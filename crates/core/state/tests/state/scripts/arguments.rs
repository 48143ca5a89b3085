//! Parses the arguments of a script's line.

use std::{collections::BTreeMap, error::Error};

use goldenscript::ArgumentConsumer;
use state::{
    AuthorityShare, CommandBody, EnrolNode, EnvelopeHolder, Grant, GrantScope, MemberRef, NewSignerSet, NodeEnvelope,
    Permission, Role, RotateAuthority, SecretEdit, TokenHolder,
    record::{
        AuthorityRecord, EnvelopeRecord, MemberKey, ModuleKind, NodeRole, SetSignature, WorkerBinding, WorkerContent,
        WorkerModule, WorkerTarget,
    },
};
use types::{
    AccountId, ConsumerRef, Hash, KekEpoch, KeyDomain, NodeId, SecretId, SecretName, StoreId, UnixMillis, Version,
    WorkerVersionId,
};

use super::Failure;
use crate::fixture::{account, hash, id, new_node, scopes, secret, store, token};

/// The arguments of a line. Each is taken by name and parsed.
pub(super) struct Args<'a>(pub(super) ArgumentConsumer<'a>);

impl Args<'_> {
    pub(super) fn next(&mut self) -> Result<String, Failure> {
        Ok(self.0.next_pos().ok_or("an argument is missing")?.to_owned())
    }

    pub(super) fn key(&mut self, key: &str) -> Option<String> {
        self.0.take_key(key).map(str::to_owned)
    }

    pub(super) fn number(&mut self, key: &str) -> Result<Option<u64>, Failure> {
        Ok(self.key(key).map(|text| text.parse()).transpose()?)
    }

    pub(super) fn flag(&mut self, key: &str) -> bool {
        self.key(key).is_some_and(|value| value == "yes")
    }

    pub(super) fn rest(&mut self) -> Vec<String> {
        std::iter::from_fn(|| self.0.next_pos()).map(str::to_owned).collect()
    }

    pub(super) fn parse<T: std::str::FromStr<Err: Error + 'static>>(&mut self) -> Result<T, Failure> {
        Ok(self.next()?.parse()?)
    }

    pub(super) fn version(&mut self, key: &str) -> Result<Option<Version>, Failure> {
        Ok(self.number(key)?.map(Version::new))
    }

    pub(super) fn time(&mut self, key: &str, now: u64) -> Result<Option<UnixMillis>, Failure> {
        let after = self.key(key).map(|text| duration(&text)).transpose()?;
        Ok(after.map(|after| UnixMillis::new(now + after)))
    }

    pub(super) fn account(&mut self) -> Result<AccountId, Failure> {
        Ok(account(&self.next()?))
    }

    pub(super) fn account_and_store(&mut self) -> Result<(AccountId, StoreId), Failure> {
        Ok((self.account()?, store(&self.next()?)))
    }

    pub(super) fn consumer(&mut self) -> Result<ConsumerRef, Failure> {
        let account = self.account()?;
        Ok(ConsumerRef::parse(account, &self.next()?)?)
    }
}

pub(super) fn duration(text: &str) -> Result<u64, Failure> {
    let (number, unit) = text.split_at(text.find(|c: char| c.is_alphabetic()).ok_or("a duration has a unit")?);
    let unit = match unit {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err("unknown unit of time".into()),
    };
    Ok(number.parse::<u64>()? * unit)
}

pub(super) fn grants(texts: &[String]) -> Result<Vec<Grant>, Failure> {
    texts.iter().map(|text| grant(text)).collect()
}

/// Parses `ROLE[/ACCOUNT[/STORE]]`.
pub(super) fn grant(text: &str) -> Result<Grant, Failure> {
    let (role, rest) = text.split_once('/').unwrap_or((text, ""));
    Ok(Grant { role: Role::from_name(role).ok_or("unknown role")?, scope: scope(rest) })
}

/// Parses `ACCOUNT[/STORE]`. An empty text or `all` stands for the cluster.
pub(super) fn scope(text: &str) -> GrantScope {
    match text.split_once('/') {
        None if text.is_empty() || text == "all" => GrantScope::Cluster,
        None => GrantScope::Account(account(text)),
        Some((a, s)) => GrantScope::Store(account(a), store(s)),
    }
}

/// Parses `[ACCOUNT/]NAME`.
pub(super) fn member(text: &str) -> Result<MemberRef, Failure> {
    let (home, name) = text.split_once('/').map_or((None, text), |(home, name)| (Some(account(home)), name));
    Ok(MemberRef { account: home, name: name.parse()? })
}

/// Parses `create-token-with NAME PERMISSION [member=[ACCOUNT/]NAME] [reach=ACCOUNT/STORE,...] [expires=] [GRANT...]`.
pub(super) fn create_token_with(args: &mut Args<'_>, now: u64) -> Result<CommandBody, Failure> {
    let name = args.next()?;
    let permission = Permission::from_name(&args.next()?).ok_or("unknown permission")?;
    let reach = args.key("reach").unwrap_or_default();
    let expires = args.time("expires", now)?;

    let holder = match args.key("member") {
        Some(text) => TokenHolder::Member(member(&text)?),
        None => TokenHolder::Own { name: name.parse()?, grants: grants(&args.rest())? },
    };
    let reach = reach.split(',').filter(|part| !part.is_empty()).map(scope).collect();
    Ok(CommandBody::CreateToken { token: token(&name), hash: hash(&name), holder, permission, reach, expires })
}

pub(super) fn role(name: &str) -> NodeRole {
    match name {
        "control" => NodeRole::Control,
        "relay" => NodeRole::Relay,
        _ => NodeRole::Edge,
    }
}

/// Parses `VERSION/SIGNER/MEMBER,MEMBER`.
pub(super) fn signer_set(spec: &str) -> Result<NewSignerSet, Failure> {
    let [version, signer, members] = spec.split('/').collect::<Vec<_>>()[..] else {
        return Err("a signer set has three parts".into());
    };
    let key = |node: &str| {
        let node = node.parse::<u64>()?;
        Ok(MemberKey { node: NodeId::new(node), key: [node as u8; 32] })
    };
    Ok(NewSignerSet {
        version: version.parse()?,
        threshold: 1,
        keys: members.split(',').map(key).collect::<Result<_, Failure>>()?,
        signatures: vec![SetSignature { signer: NodeId::new(signer.parse()?), signature: vec![1; 64] }],
    })
}

/// Parses `root`, `recovery`, or the number of a node.
pub(super) fn holder(name: &str) -> Result<EnvelopeHolder, Failure> {
    Ok(match name {
        "root" => EnvelopeHolder::Root(types::RootKeyId::from_bytes([4; 16])),
        "recovery" => EnvelopeHolder::Recovery,
        node => EnvelopeHolder::Node(NodeId::new(node.parse()?)),
    })
}

/// Parses `rotate-authority NUMBER [for=1,3,recovery] [keep=1h] [within=10m]`.
pub(super) fn rotate_authority(args: &mut Args<'_>) -> Result<CommandBody, Failure> {
    let number: u32 = args.parse()?;
    let recipient = |name: &str| -> Result<_, Failure> { Ok((holder(name)?, EnvelopeRecord { bytes: vec![3; 40] })) };
    let envelopes = args
        .key("for")
        .unwrap_or_default()
        .split(',')
        .filter(|name| !name.is_empty())
        .map(recipient)
        .collect::<Result<_, _>>()?;

    let keep_ms = args.time("keep", 0)?.map_or(0, UnixMillis::get);
    let drop_after_ms = args.time("within", 0)?.map(UnixMillis::get);
    let authority = AuthorityRecord { certificate: vec![number as u8; 60], envelopes };
    let crossed = if args.flag("bare") { Vec::new() } else { vec![number as u8; 50] };
    Ok(CommandBody::RotateAuthority(Box::new(RotateAuthority { number, authority, crossed, keep_ms, drop_after_ms })))
}

/// Parses `enrol TOKEN ID NAME ROLE [key=] [zone=] [epochs=1,2] [authority=yes] [ca=1] [signers=2/1/1,3]`.
pub(super) fn enrol(args: &mut Args<'_>) -> Result<CommandBody, Failure> {
    let token = hash(&args.next()?);
    let number = args.parse::<u64>()?;
    let name = args.next()?;
    let role = role(&args.next()?);

    let mut node = new_node(number, &name, role);
    node.labels = args.key("zone").map(|zone| ("zone".to_owned(), zone)).into_iter().collect();
    if let Some(key) = args.number("key")? {
        node.public_key = vec![key as u8; 44];
    }

    let epochs = args.key("epochs").unwrap_or_default();
    let envelope = |epoch: &str| {
        Ok(NodeEnvelope {
            domain: KeyDomain::global(),
            epoch: KekEpoch::new(epoch.parse()?),
            envelope: EnvelopeRecord { bytes: vec![1; 40] },
        })
    };

    Ok(CommandBody::EnrolNode(Box::new(EnrolNode {
        token,
        node,
        envelopes: epochs.split(',').filter(|epoch| !epoch.is_empty()).map(envelope).collect::<Result<_, Failure>>()?,
        authority: args.flag("authority").then(|| AuthorityShare {
            number: args.key("ca").map_or(1, |ca| ca.parse().unwrap_or(0)),
            envelope: EnvelopeRecord { bytes: vec![2; 40] },
        }),
        signer_set: args.key("signers").map(|spec| signer_set(&spec)).transpose()?,
    })))
}

pub(super) fn worker_version(name: &str) -> WorkerVersionId {
    WorkerVersionId::from_bytes(id(name))
}

/// Parses `upload-worker ACCOUNT WORKER VERSION [bytes=] [own=STORE/SECRET] [NAME:STORE/SECRET...]`.
pub(super) fn upload_worker(args: &mut Args<'_>) -> Result<CommandBody, Failure> {
    let account = args.account()?;
    let worker = args.parse()?;
    let version = args.next()?;
    let bytes = args.number("bytes")?.unwrap_or(100);
    let parse_secret = |text: &str| -> Result<(StoreId, SecretId, SecretName), Failure> {
        let (in_store, name) = text.split_once('/').ok_or("a secret is STORE/SECRET")?;
        Ok((store(in_store), secret(name), name.parse()?))
    };

    let mut bindings = Vec::new();
    if let Some(text) = args.key("own") {
        let (store, secret, _) = parse_secret(&text)?;
        bindings.push(WorkerBinding {
            name: "OWN".into(),
            target: WorkerTarget::OwnSecret { store, secret, version: Version::new(1) },
        });
    }
    for text in args.rest() {
        let (name, text) = text.split_once(':').ok_or("a binding is NAME:STORE/SECRET")?;
        let (store, secret, named) = parse_secret(text)?;
        bindings.push(WorkerBinding { name: name.into(), target: WorkerTarget::Secret { store, secret, name: named } });
    }

    let module = WorkerModule {
        name: "index.js".into(),
        kind: ModuleKind::EsModule,
        hash: Hash::from_bytes(hash(&version)),
        bytes,
    };
    let content = WorkerContent {
        annotations: BTreeMap::new(),
        main_module: module.name.clone(),
        modules: vec![module],
        compatibility_date: "2025-09-01".into(),
        compatibility_flags: Vec::new(),
        bindings,
    };
    Ok(CommandBody::UploadWorker { account, worker, version: worker_version(&version), content: Box::new(content) })
}

/// Parses `scopes:A,B`, `add:A,B`, `remove:A,B`, `comment:TEXT`, `expires:TIME` or `rotate:TIME`.
pub(super) fn secret_edit(text: &str) -> Result<SecretEdit, Failure> {
    let (kind, text) = text.split_once(':').ok_or("an edit is KIND:ARGUMENT")?;
    let set = || scopes(text).within(types::ScopeSet::default());
    Ok(match kind {
        "scopes" => SecretEdit::SetScopes(scopes(text)),
        "add" => SecretEdit::AddScopes(set()),
        "remove" => SecretEdit::RemoveScopes(set()),
        "comment" => SecretEdit::SetComment(types::Comment::new(text)?),
        "expires" => SecretEdit::SetExpiry(Some(UnixMillis::new(duration(text)?))),
        "rotate" => SecretEdit::SetRotation(Some(duration(text)?)),
        _ => return Err("unknown edit".into()),
    })
}
