//! Parses an atomic write.

use std::collections::BTreeSet;

use state::{
    Etag, List, Reason, State,
    record::{RolloutPlan, SecretRecord},
};
use types::{SecretId, SecretName, SecretScopes};
use wire::{
    parse::{self, FieldError, StoreTarget},
    v1,
};

use crate::{
    error::{ApiError, from_rejection},
    operations::{
        resolve::parse_required,
        rollouts::plans::parse_plan,
        secrets::{
            NewItem, check_count,
            together::{RequestedValue, parse_value},
        },
    },
};

#[derive(Clone, Copy)]
pub(super) enum Condition {
    None,
    Absent,
    Etag(Etag),
}

impl Condition {
    fn parse(etag: &str, must_not_exist: bool) -> Result<Self, FieldError> {
        match (etag, must_not_exist) {
            ("", false) => Ok(Self::None),
            ("", true) => Ok(Self::Absent),
            (etag, false) => Ok(Self::Etag(Etag::from_text(etag))),
            (_, true) => Err(FieldError::new("etag", "cannot be combined with `must_not_exist`")),
        }
    }

    pub(super) fn holds(self, state: &State, found: Option<&(SecretId, SecretRecord)>) -> bool {
        match self {
            Self::None => true,
            Self::Absent => found.is_none(),
            Self::Etag(etag) => found.is_some_and(|(id, record)| state.compute_etag(*id, record.stamp()) == etag),
        }
    }

    pub(super) const fn etag(self) -> Option<Etag> {
        if let Self::Etag(etag) = self { Some(etag) } else { None }
    }
}

pub(super) struct Put {
    pub(super) name: SecretName,
    pub(super) condition: Condition,
    pub(super) new: RequestedValue,
    pub(super) is_plain: bool,
    /// These may be parts of a password that only look like names, so they are not validated.
    pub(super) defaults_for: Vec<String>,
}

impl Put {
    fn parse(index: usize, message: v1::SecretPut) -> Result<Self, ApiError> {
        let v1::SecretPut {
            name,
            value,
            etag,
            must_not_exist,
            comment,
            scopes,
            allow_empty,
            plain,
            built_from,
            defaults_for,
            ..
        } = message;
        let new = parse_value(v1::NewValue {
            secret: name.clone(),
            value,
            comment,
            scopes,
            allow_empty,
            built_from,
            ..Default::default()
        });

        let locate = |error: FieldError| ApiError::from(error.under(format_args!("put[{index}]")));
        let name: SecretName = parse::name("name", name).map_err(locate)?;
        let name_item = |error| locate(error).with_argument("secrets", &name);
        let condition = Condition::parse(&etag, must_not_exist).map_err(name_item)?;
        Ok(Self { new: new.map_err(name_item)?, name, condition, is_plain: plain, defaults_for })
    }

    pub(super) fn to_new_item(&self) -> NewItem {
        NewItem {
            name: self.name.clone(),
            scopes: self.new.scopes.unwrap_or(SecretScopes::OfStore),
            comment: self.new.comment.clone().unwrap_or_default(),
            value: self.new.value.clone(),
            is_json_object: false,
            version: 0,
            built_from: self.new.built_from.clone(),
        }
    }

    /// Whether it gives an existing secret other scopes or another comment.
    pub(super) fn edits_metadata(&self, record: &SecretRecord) -> bool {
        self.new.scopes.is_some_and(|scopes| scopes != record.scopes)
            || self.new.comment.as_ref().is_some_and(|comment| *comment != record.comment)
    }
}

pub(super) struct Deletion {
    pub(super) name: SecretName,
    pub(super) condition: Condition,
}

pub(super) struct Request {
    pub(super) store: StoreTarget,
    pub(super) puts: Vec<Put>,
    pub(super) deletions: Vec<Deletion>,
    pub(super) plan: Option<RolloutPlan>,
    pub(super) force: bool,
    pub(super) is_dry_run: bool,
    pub(super) wait_ms: u64,
    pub(super) skips_unchanged: bool,
    pub(super) protects_shared: bool,
    pub(super) base: String,
}

impl Request {
    pub(super) fn parse(message: v1::WriteSecretsRequest) -> Result<Self, ApiError> {
        if let Some(field) = message.find_new_field() {
            return Err(FieldError::new(field, "is not supported").into());
        }
        let store = parse_required("store", message.store)?;
        check_count("put", message.put.len() + message.delete.len(), "is empty, and so is `delete`")?;

        let puts = message.put.into_iter().enumerate().map(|(index, put)| Put::parse(index, put));
        let puts: Vec<_> = puts.collect::<Result<_, _>>()?;
        let mut deletions = Vec::new();
        for (index, v1::SecretDeletion { name, etag, .. }) in message.delete.into_iter().enumerate() {
            let name = parse::name("name", name).map_err(|error| error.under(format_args!("delete[{index}]")))?;
            deletions.push(Deletion { name, condition: Condition::parse(&etag, false)? });
        }

        let mut seen = BTreeSet::new();
        let mut names = puts.iter().map(|put| &put.name).chain(deletions.iter().map(|deletion| &deletion.name));
        if let Some(name) = names.find(|name| !seen.insert(*name)) {
            let reason = Reason::SecretNamedTwice { secret: name.clone() };
            return Err(from_rejection(reason.into()).with_argument("secrets", name));
        }

        let plan = message.plan.map(parse_plan).transpose()?;
        Ok(Self {
            store,
            puts,
            deletions,
            plan,
            force: message.force,
            is_dry_run: message.dry_run,
            wait_ms: message.wait_ms,
            skips_unchanged: message.skip_unchanged,
            protects_shared: message.protect_shared,
            base: message.base,
        })
    }

    /// Adds the argument `secrets` to the errors of rules that were made for a single secret.
    pub(super) fn name_failing_items(&self, error: ApiError) -> ApiError {
        if let Some(name) = error.argument("secret").map(str::to_owned) {
            return error.with_argument("secrets", name);
        }
        if error.reason == "value_too_large"
            && let Some(max) = error.argument("max").and_then(|max| max.parse().ok())
        {
            let large = self.puts.iter().filter(|put| put.new.value.len() > max);
            let (names, _) = List::fit_names(&large.map(|put| put.name.clone()).collect::<Vec<_>>());
            return error.with_argument("secrets", names);
        }
        error
    }
}
