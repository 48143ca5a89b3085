//! Parses an atomic write.

use std::collections::BTreeMap;

use state::{
    Etag, List, Reason, Reminder, Stage, State,
    record::{RolloutPlan, SecretRecord},
};
use types::{SecretId, SecretName, SecretScopes, Version};
use wire::{
    PublicError,
    parse::{self, FieldError, IdOrName, StoreTarget},
    v1,
};
use zeroize::Zeroizing;

use super::field::FieldEdit;
use crate::{
    error::{ApiError, from_rejection},
    operations::{
        rollouts::plans::parse_plan,
        secrets::{NewItem, check_count, edits::parse_reminder, parse_built_from, sealing::RequestedValue},
    },
    request::resolve::{self, ResolvedStore, parse_required},
};

/// How an entry of the request refers to its secret.
pub(super) enum Address {
    /// The store may lack the name.
    Name(SecretName),
    Existing(IdOrName<SecretId, SecretName>),
}

impl Address {
    fn parse(name: String, secret: String) -> Result<Self, FieldError> {
        if secret.is_empty() {
            return parse::name("name", name).map(Self::Name);
        }
        if !name.is_empty() {
            return Err(FieldError::new("name", "cannot be combined with `secret`"));
        }
        IdOrName::parse("secret", secret).map(Self::Existing)
    }

    fn into_existing(self) -> Self {
        match self {
            Self::Name(name) => Self::Existing(IdOrName { id: None, name: Some(name) }),
            Self::Existing(_) => self,
        }
    }

    /// Returns `None` if the text may be an id.
    pub(super) fn name(&self) -> Option<&SecretName> {
        match self {
            Self::Name(name) | Self::Existing(IdOrName { id: None, name: Some(name) }) => Some(name),
            Self::Existing(_) => None,
        }
    }

    pub(super) fn find(&self, state: &State, store: &ResolvedStore) -> Result<Addressed<'_>, ApiError> {
        let (id, record) = match self {
            Self::Existing(secret) => resolve::secret_in_store(state, store, secret)?,
            Self::Name(name) => match state.secret_by_name(store.id, name)? {
                Some(found) => found,
                None => return Ok(Addressed::Free(name)),
            },
        };
        Ok(Addressed::Secret(id, record))
    }
}

#[expect(clippy::large_enum_variant, reason = "it is never stored")]
pub(super) enum Addressed<'a> {
    Secret(SecretId, SecretRecord),
    Free(&'a SecretName),
}

#[derive(Clone, Copy, PartialEq, Eq)]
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

    pub(super) fn holds(self, state: &State, found: &Addressed<'_>) -> bool {
        match (self, found) {
            (Self::None, _) | (Self::Absent, Addressed::Free(_)) => true,
            (Self::Etag(etag), Addressed::Secret(id, record)) => state.compute_etag(*id, record.stamp()) == etag,
            (Self::Absent, Addressed::Secret(..)) | (Self::Etag(_), Addressed::Free(_)) => false,
        }
    }

    pub(super) const fn etag(self) -> Option<Etag> {
        if let Self::Etag(etag) = self { Some(etag) } else { None }
    }
}

pub(super) struct Put {
    pub(super) address: Address,
    pub(super) condition: Condition,
    /// With `field`, its value is the field's text.
    pub(super) new: RequestedValue,
    pub(super) field: Option<FieldEdit>,
    pub(super) is_plain: bool,
    pub(super) is_json_object: bool,
    pub(super) reminder: Reminder,
    /// These may be parts of a password that only look like names, so they are not validated.
    pub(super) defaults_for: Vec<String>,
}

impl Put {
    fn parse(index: usize, mut message: v1::SecretPut) -> Result<Self, ApiError> {
        let value = Zeroizing::new(std::mem::take(&mut message.value));
        let locate = |error: FieldError| ApiError::from(error.under(format_args!("put[{index}]")));

        let address = Address::parse(std::mem::take(&mut message.name), std::mem::take(&mut message.secret));
        let address = address.map_err(locate)?;
        let name = address.name().cloned();
        Self::parse_rest(address, value, message).map_err(|error| match name {
            Some(name) => locate(error).with_argument("secrets", name),
            None => locate(error),
        })
    }

    fn parse_rest(mut address: Address, value: Zeroizing<Vec<u8>>, message: v1::SecretPut) -> Result<Self, FieldError> {
        parse::new_value("value", &value, message.allow_empty || message.remove_field)?;
        let field = FieldEdit::parse(message.field, message.remove_field, &value)?;
        if field.is_some() && (message.candidate || !message.built_from.is_empty()) {
            return Err(FieldError::new("field", "cannot be combined with `candidate` or `built_from`"));
        }

        if message.expect_version.is_some() || message.candidate || field.is_some() {
            address = address.into_existing();
        }
        if message.must_not_exist && matches!(address, Address::Existing(_)) {
            let problem = "cannot be combined with `secret`, `expect_version`, `candidate` or `field`";
            return Err(FieldError::new("must_not_exist", problem));
        }

        let new = RequestedValue {
            value,
            stage: if message.candidate { Stage::Candidate } else { Stage::Current },
            expect: message.expect_version.map(Version::new),
            scopes: message.scopes.map(|list| parse::scopes("scopes", &list.scopes)).transpose()?,
            comment: message.comment.map(|text| parse::name("comment", text)).transpose()?,
            version: message.version,
            built_from: parse_built_from(message.built_from)?,
        };
        Ok(Self {
            address,
            condition: Condition::parse(&message.etag, message.must_not_exist)?,
            new,
            field,
            is_plain: message.plain,
            is_json_object: message.json_object,
            reminder: parse_reminder(message.reminder),
            defaults_for: message.defaults_for,
        })
    }

    pub(super) fn to_new_item(&self, name: &SecretName) -> NewItem {
        NewItem {
            name: name.clone(),
            scopes: self.new.scopes.unwrap_or(SecretScopes::OfStore),
            comment: self.new.comment.clone().unwrap_or_default(),
            value: self.new.value.clone(),
            is_json_object: self.is_json_object,
            version: self.new.version,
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
    pub(super) address: Address,
    pub(super) condition: Condition,
}

impl Deletion {
    fn parse(index: usize, message: v1::SecretDeletion) -> Result<Self, FieldError> {
        let address = Address::parse(message.name, message.secret);
        let address = address.map_err(|error| error.under(format_args!("delete[{index}]")))?;
        Ok(Self { address, condition: Condition::parse(&message.etag, false)? })
    }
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
    pub(super) leaves_outdated: bool,
    pub(super) base: String,
    pub(super) lost_access_tag: Option<u64>,
    /// Whether a command for a single job may take the place of `WriteSecrets`.
    pub(super) may_narrow: bool,
}

impl Request {
    pub(super) fn parse(message: v1::WriteSecretsRequest, may_narrow: bool) -> Result<Self, ApiError> {
        let store = parse_required("store", message.store)?;
        check_count("put", message.put.len() + message.delete.len(), "is empty, and so is `delete`")?;
        let lone_field = message.put.iter().find_map(find_lone_field);

        let mut puts = Vec::with_capacity(message.put.len());
        for (index, put) in message.put.into_iter().enumerate() {
            puts.push(Put::parse(index, put)?);
        }
        let deletions = message.delete.into_iter().enumerate().map(|(index, item)| Deletion::parse(index, item));
        let request = Self {
            store,
            puts,
            deletions: deletions.collect::<Result<_, _>>()?,
            plan: message.plan.map(parse_plan).transpose()?,
            force: message.force || message.lost_access_tag.is_some(),
            is_dry_run: message.dry_run,
            wait_ms: message.wait_ms,
            skips_unchanged: message.skip_unchanged,
            protects_shared: message.protect_shared,
            leaves_outdated: message.leave_outdated,
            base: message.base,
            lost_access_tag: message.lost_access_tag,
            may_narrow,
        };
        request.check_names_differ()?;
        request.check_fits_one_command(lone_field)?;
        Ok(request)
    }

    /// Lists the puts, and then the deletions.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&Address, Condition)> {
        let puts = self.puts.iter().map(|put| (&put.address, put.condition));
        puts.chain(self.deletions.iter().map(|deletion| (&deletion.address, deletion.condition)))
    }

    fn check_names_differ(&self) -> Result<(), ApiError> {
        if self.puts.len() + self.deletions.len() == 1 {
            return Ok(());
        }
        let name_entry = |index: usize| match index.checked_sub(self.puts.len()) {
            Some(index) => format!("delete[{index}]"),
            None => format!("put[{index}]"),
        };

        let mut seen = BTreeMap::new();
        for (index, (address, _)) in self.entries().enumerate() {
            if let Some(name) = address.name()
                && let Some(first) = seen.insert(name, index)
            {
                let message = format!("{} and {} both have the name {name}", name_entry(first), name_entry(index));
                return Err(PublicError { message, ..reject_repeated_name(name).into_public() }.into());
            }
        }
        Ok(())
    }

    /// Some fields exist only in a command that does one thing. Two commands would not be atomic.
    fn check_fits_one_command(&self, lone_field: Option<&str>) -> Result<(), FieldError> {
        let reject = |field: &str, rule: &str| {
            Err(FieldError::new(field, format_args!("needs {rule}, without `dry_run`, `skip_unchanged` or `base`")))
        };

        if let Some(field) = lone_field
            && (self.puts.len() + self.deletions.len() > 1 || self.has_base())
        {
            return reject(field, "a request with a single entry");
        }
        if self.has_reminders() && !self.only_creates() {
            return reject("reminder", "`must_not_exist` in every put and no `delete`, `plan` or `protect_shared`");
        }
        if self.lost_access_tag.is_some() && (!self.puts.is_empty() || self.has_base()) {
            return reject("lost_access_tag", "a request that only deletes");
        }
        if self.plan.is_some() && self.stage() == Stage::Candidate {
            return Err(FieldError::new("candidate", "cannot be combined with a `plan`"));
        }
        Ok(())
    }

    /// Whether the request has or asks for a plan, or leaves values out.
    pub(super) fn has_base(&self) -> bool {
        self.is_dry_run || self.skips_unchanged || !self.base.is_empty()
    }

    pub(super) fn has_reminders(&self) -> bool {
        self.puts.iter().any(|put| put.reminder != Reminder::default())
    }

    /// Whether the request gets the command that does nothing but create secrets.
    pub(super) fn only_creates(&self) -> bool {
        let has_options = self.has_base() || self.protects_shared || self.plan.is_some();
        let are_all_new = self.puts.iter().all(|put| put.condition == Condition::Absent);
        self.may_narrow && !has_options && self.deletions.is_empty() && are_all_new
    }

    /// A candidate is the only entry of its request.
    pub(super) fn stage(&self) -> Stage {
        self.puts.first().map_or(Stage::Current, |put| put.new.stage)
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
            let (names, _) = List::fit_names(&large.filter_map(|put| put.address.name().cloned()).collect::<Vec<_>>());
            return error.with_argument("secrets", names);
        }
        error
    }
}

pub(super) fn reject_repeated_name(name: &SecretName) -> ApiError {
    from_rejection(Reason::SecretNamedTwice { secret: name.clone() }.into()).with_argument("secrets", name)
}

/// Names a field that a put can have only as the sole entry of its request.
fn find_lone_field(put: &v1::SecretPut) -> Option<&'static str> {
    let fields = [("candidate", put.candidate), ("field", put.field.is_some()), ("secret", !put.secret.is_empty())];
    fields.into_iter().find(|(_, is_set)| *is_set).map(|(name, _)| name)
}
