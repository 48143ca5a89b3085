//! Issuers and their rules, since feature level 8.
//!
//! **Invariants**
//! 1. Every rule requires a claim value that only the intended callers can have.
//! 2. A rule is deleted with its issuer, member or consumer, so recreating one of those under the same name does not
//!    restore any access.
//! 3. Every change that could affect whether an edge accepts a token writes a new [`IssuersEdition`].

use types::{ClusterName, ConsumerRef, IssuerName, UnixMillis, to_millis};

use super::{issuer_options, rule_claims};
use crate::{
    CommandBody, Feature, IssuerEdit, Keyspace, Modifier, Prefix, Reason, ReplyBody, RuleRef,
    apply::{Halt, Verdict, View, keys::domains, reject},
    key,
    limits::{ISSUERS_MAX, LOGIN_AGE_MAX, LOGINS_MAX, RULES_MAX},
    record::{
        Claims, ClusterNameRecord, IssuerKey, IssuerKeys, IssuerRecord, IssuerSettings, IssuersEdition, LoginTerms,
        OtherUrlsRecord, Preset, RuleRecord, RuleResult,
    },
};

pub(crate) fn put(
    view: &mut View<'_>,
    issuer: &IssuerName,
    settings: &IssuerSettings,
    published: &IssuerKeys,
    replace: bool,
) -> Verdict<ReplyBody> {
    let has_options = view.supports(Feature::IssuerOptions)?;
    let is_compatible = |old: &IssuerSettings| {
        old.url == settings.url
            && old.client_id.is_some() == settings.client_id.is_some()
            && (old.preset == settings.preset || has_options && old.preset == Preset::Generic)
    };

    match view.read(key::Issuer { issuer: issuer.clone() })? {
        Some(_) if !replace => return reject(Reason::IssuerExists { issuer: issuer.clone() }),
        // Reject incompatible settings, because the existing rules were written for the old issuer's claims.
        Some(old) if !is_compatible(&old.settings) => {
            return reject(Reason::IssuerDiffers { issuer: issuer.clone() });
        }
        Some(old) if old.settings.preset != settings.preset => {
            rule_claims::check_existing(view, issuer, settings.preset)?
        }
        None if view.state.issuers()?.len() >= ISSUERS_MAX => {
            return reject(Reason::TooManyIssuers { max: ISSUERS_MAX });
        }
        _ => {}
    }

    let other_urls = view.state.other_urls(issuer)?.unwrap_or_default().urls;
    check_has_no_twin(view, issuer, settings, &other_urls, published)?;

    let reply = write_issuer(view, issuer, settings, published);
    // Enable `AllRules` and `Userinfo` by default only for a new issuer. Enabling them for an existing issuer could
    // give its users more access.
    if has_options && settings.client_id.is_some() && view.state.issuer(issuer)?.is_none() {
        issuer_options::edit(view, issuer, &[IssuerEdit::AllRules(true), IssuerEdit::Userinfo(true)])?;
    }
    if let [Modifier::EditIssuer(edits), ..] = view.modifiers {
        issuer_options::edit(view, issuer, edits)?;
    }
    Ok(reply)
}

/// Rejects an issuer that shares a URL, its client id and a key with another. A JWT would resolve to only one of the
/// two, and could be matched against the wrong rules.
fn check_has_no_twin(
    view: &View<'_>,
    issuer: &IssuerName,
    settings: &IssuerSettings,
    other_urls: &[String],
    published: &IssuerKeys,
) -> Verdict<()> {
    for other in view.state.trusted_issuers()? {
        let shares_url = other.has_url(&settings.url) || other_urls.iter().any(|url| other.has_url(url));
        let is_ours = |theirs: &IssuerKey| published.keys.iter().any(|ours| ours.public == theirs.public);
        let shares_key = other.record.published.keys.iter().any(is_ours);

        if other.name != *issuer && shares_url && shares_key && other.record.settings.client_id == settings.client_id {
            return reject(Reason::IssuerHasTwin { issuer: other.name });
        }
    }
    Ok(())
}

/// Applies the edit of an issuer's URLs, if `edits` has one. The rules stay.
pub(crate) fn change_urls(view: &mut View<'_>, issuer: &IssuerName, edits: &[IssuerEdit]) -> Verdict<()> {
    let Some(IssuerEdit::Urls(new)) = edits.iter().find(|edit| edit.changes_urls()) else { return Ok(()) };
    let old = find_issuer(view, issuer)?;

    // Nobody may read a client secret, so nobody may direct it to a server of their choice either.
    let replaces_secret = edits.iter().any(|edit| matches!(edit, IssuerEdit::ClientSecret(_)));
    if new.url != old.settings.url && !replaces_secret && view.state.issuer_options(issuer)?.client_secret.is_some() {
        return reject(Reason::NewUrlNeedsClientSecret { issuer: issuer.clone() });
    }

    let settings = IssuerSettings { url: new.url.clone(), ..old.settings };
    let published = new.published.as_ref().unwrap_or(&old.published);
    check_has_no_twin(view, issuer, &settings, &new.others, published)?;

    write_issuer(view, issuer, &settings, published);
    let key = key::OtherUrls { issuer: issuer.clone() };
    if new.others.is_empty() {
        view.delete(key);
    } else {
        view.put(key, &OtherUrlsRecord { urls: new.others.clone() });
    }
    Ok(())
}

pub(crate) fn name_cluster(view: &mut View<'_>, name: Option<ClusterName>) -> ReplyBody {
    match name {
        Some(name) => view.put(key::ClusterName, &ClusterNameRecord { name }),
        None => view.delete(key::ClusterName),
    }
    begin_edition(view);
    ReplyBody::IssuersChanged
}

fn write_issuer(
    view: &mut View<'_>,
    issuer: &IssuerName,
    settings: &IssuerSettings,
    published: &IssuerKeys,
) -> ReplyBody {
    let record = IssuerRecord { settings: settings.clone(), published: published.clone(), modified: view.time };
    view.put(key::Issuer { issuer: issuer.clone() }, &record);
    begin_edition(view);
    ReplyBody::IssuersChanged
}

/// Stores the public keys that a node has fetched from an issuer. `modified` is the issuer record's timestamp when the
/// fetch began. The keys are stored only if the record still has that timestamp, so that a slow fetch cannot undo a
/// later change.
pub(crate) fn note_keys(
    view: &mut View<'_>,
    issuer: &IssuerName,
    published: &IssuerKeys,
    modified: UnixMillis,
) -> Verdict<ReplyBody> {
    let record = find_issuer(view, issuer)?;
    if record.modified != modified {
        return reject(Reason::IssuerChanged { issuer: issuer.clone() });
    }
    Ok(write_issuer(view, issuer, &record.settings, published))
}

pub(crate) fn delete(view: &mut View<'_>, issuer: &IssuerName) -> Verdict<ReplyBody> {
    find_issuer(view, issuer)?;

    remove_rules(view, |rule, _| rule.issuer == *issuer)?;
    view.delete(key::Issuer { issuer: issuer.clone() });
    view.delete(key::OtherUrls { issuer: issuer.clone() });
    issuer_options::remove(view, issuer)?;
    begin_edition(view);
    Ok(ReplyBody::IssuersChanged)
}

pub(crate) fn create_rule(
    view: &mut View<'_>,
    rule: &RuleRef,
    claims: &Claims,
    result: &RuleResult,
) -> Verdict<ReplyBody> {
    let settings = find_issuer(view, &rule.issuer)?.settings;
    rule_claims::check(view, &rule.issuer, &settings, claims)?;
    if settings.client_id.is_some()
        && matches!(result, RuleResult::Consumer(_))
        && view.supports(Feature::IssuerOptions)?
    {
        return reject(Reason::RuleNeedsMember { issuer: rule.issuer.clone() });
    }
    check_result(view, settings.preset, result)?;

    match view.read(key::Rule { rule: rule.clone() })? {
        Some(_) if !view.modifiers.contains(&Modifier::Replace) => {
            return reject(Reason::RuleExists { rule: rule.clone() });
        }
        Some(same) if same.claims == *claims && same.result == *result => return Ok(ReplyBody::IssuersChanged),
        // The old rule's logins might not match the new one, so they are revoked as by a deletion.
        Some(_) => remove_rule(view, rule),
        None if view.state.keys(&Prefix::keyspace(Keyspace::Rule)).count() >= RULES_MAX => {
            return reject(Reason::TooManyRules { max: RULES_MAX });
        }
        None => {}
    }

    let record = RuleRecord { claims: claims.clone(), result: result.clone(), made: view.index, created: view.time };
    view.put(key::Rule { rule: rule.clone() }, &record);
    if matches!(result, RuleResult::Consumer(_)) {
        view.put(key::LookupRule { rule: rule.clone() }, &record);
        begin_edition(view);
    }
    Ok(ReplyBody::IssuersChanged)
}

/// Whether the command has overwritten a rule, which revokes access like a deletion.
pub(crate) fn has_replaced_rule(view: &View<'_>, body: &CommandBody) -> Result<bool, Halt> {
    let CommandBody::CreateRule { rule, .. } = body else { return Ok(false) };
    let before = view.state.rule(rule)?;
    Ok(before.is_some() && before != view.read(key::Rule { rule: rule.clone() })?)
}

fn check_result(view: &View<'_>, preset: Preset, result: &RuleResult) -> Verdict<()> {
    match result {
        RuleResult::Login(LoginTerms { member, lifetime_ms, logins_max, logins_per_minute }) => {
            let is_valid_count = |count: &u32| (1..=LOGINS_MAX).contains(count);
            if !(1000..=to_millis(LOGIN_AGE_MAX)).contains(lifetime_ms)
                || !is_valid_count(logins_max)
                || !is_valid_count(logins_per_minute)
            {
                return reject(Reason::LoginTermsInvalid {
                    max_hours: LOGIN_AGE_MAX.as_secs() / 3600,
                    max: LOGINS_MAX,
                });
            }
            view.require(key::Member { member: member.clone() }, || Reason::NoMember { member: member.name.clone() })
                .map(drop)
        }
        RuleResult::Consumer(consumer) => view
            .require(key::Consumer { consumer: consumer.clone() }, || Reason::NoConsumer { consumer: consumer.clone() })
            .map(drop),
        RuleResult::Edge(_) if preset != Preset::Kubernetes => reject(Reason::AdmissionNeedsKubernetes),
        RuleResult::Edge(named) if named.is_empty() => reject(Reason::NoDomainNamed),
        RuleResult::Edge(named) => named.iter().try_for_each(|domain| domains::check_exists(view, domain)),
    }
}

pub(crate) fn delete_rule(view: &mut View<'_>, rule: &RuleRef) -> Verdict<ReplyBody> {
    view.require(key::Rule { rule: rule.clone() }, || Reason::NoRule { rule: rule.clone() })?;
    remove_rule(view, rule);
    Ok(ReplyBody::IssuersChanged)
}

/// Removes the rules that `should_remove` selects. There are at most [`RULES_MAX`] rules, so the removal fits into one
/// change set.
pub(crate) fn remove_rules(
    view: &mut View<'_>,
    should_remove: impl Fn(&RuleRef, &RuleResult) -> bool,
) -> Result<(), Halt> {
    for key in view.state.keys_of::<key::Rule>(&Prefix::keyspace(Keyspace::Rule)) {
        if view.read(key.clone())?.is_some_and(|record| should_remove(&key.rule, &record.result)) {
            remove_rule(view, &key.rule);
        }
    }
    Ok(())
}

/// Lets the rules of a renamed consumer give its new name.
pub(crate) fn move_rules(view: &mut View<'_>, old: &ConsumerRef, new: &ConsumerRef) -> Result<(), Halt> {
    for key in view.state.keys_of::<key::Rule>(&Prefix::keyspace(Keyspace::Rule)) {
        let Some(record) = view.read(key.clone())? else { continue };
        if matches!(&record.result, RuleResult::Consumer(given) if given == old) {
            let record = RuleRecord { result: RuleResult::Consumer(new.clone()), ..record };
            view.put(key::LookupRule { rule: key.rule.clone() }, &record);
            view.put(key, &record);
            begin_edition(view);
        }
    }
    Ok(())
}

/// Deletes a rule, which invalidates its logins immediately. The login records are removed when they expire.
fn remove_rule(view: &mut View<'_>, rule: &RuleRef) {
    view.delete(key::Rule { rule: rule.clone() });
    view.delete(key::RuleLogins { rule: rule.clone() });
    if view.has(key::LookupRule { rule: rule.clone() }) {
        view.delete(key::LookupRule { rule: rule.clone() });
        begin_edition(view);
    }
}

fn find_issuer(view: &View<'_>, issuer: &IssuerName) -> Verdict<IssuerRecord> {
    view.require(key::Issuer { issuer: issuer.clone() }, || Reason::NoIssuer { issuer: issuer.clone() })
}

fn begin_edition(view: &mut View<'_>) {
    view.put(key::IssuersEdition, &IssuersEdition { index: view.index, time: view.time });
}
