//! Describes who gets access to which stores. Since feature level 11.
//!
//! A credential or rule gets one property for each store that it reaches through a consumer, in that store's scope. A
//! search for the store then finds the entry, whatever has happened to the bindings since.

use std::collections::BTreeSet;

use types::{ConsumerRef, IssuerName, to_hex};

use super::{
    find_store_name,
    properties::{Object, Properties, read_roles},
};
use crate::{
    Feature, GrantScope, MemberRef,
    apply::{Halt, View},
    audit::fields::{ACCESS, ObjectKind, URL},
    digest::hash_parts,
    key,
    record::{IssuerKey, PublicKey, RuleRecord, RuleResult, claim_display_name},
};

pub(super) fn describe_bound_stores(view: &View<'_>, object: &Object, consumers: &[ConsumerRef]) -> Properties {
    if !view.supports(Feature::AuditedAccess)? {
        return Ok(Vec::new());
    }

    let mut stores = BTreeSet::new();
    for consumer in consumers {
        stores.extend(view.list_binding_targets(consumer)?.iter().map(|target| (consumer.account, target.store())));
    }

    let mut properties = Vec::new();
    for (account, store) in stores {
        let name = find_store_name(view, store)?;
        if !name.is_empty() {
            properties.push(object.text(ACCESS, name).in_scope(GrantScope::Store(account, store)));
        }
    }
    Ok(properties)
}

/// Describes the stores that the read grants of `members` reach.
pub(super) fn describe_granted_stores(view: &View<'_>, object: &Object, members: &[MemberRef]) -> Properties {
    let grants = view.state.list_read_grants(None).into_iter().filter(|(_, member)| members.contains(member));
    describe_bound_stores(view, object, &Vec::from_iter(grants.map(|(consumer, _)| consumer)))
}

pub(super) fn describe_rule(view: &View<'_>, object: &Object, rule: &RuleRecord) -> Properties {
    if !view.supports(Feature::AuditedAccess)? {
        return Ok(Vec::new());
    }

    let mut access = Vec::new();
    match &rule.result {
        RuleResult::Login(terms) => {
            for grant in read_roles(view, terms.member.clone())?.into_iter().filter(|grant| grant.role.reaches_values())
            {
                access.push(object.text(ACCESS, view.state.name_grant(&grant)?).in_scope(grant.scope));
            }
            access.extend(describe_granted_stores(view, object, std::slice::from_ref(&terms.member))?);
        }
        RuleResult::Consumer(consumer) => access = describe_bound_stores(view, object, std::slice::from_ref(consumer))?,
        RuleResult::Edge(domains) => {
            access.extend(domains.iter().map(|domain| object.text(ACCESS, format!("keys of {domain}"))));
        }
    }

    let claims = rule.claims.iter().map(|(name, value)| format!("{}={value}", claim_display_name(name)));
    let access = access.into_iter().map(|given| given.given_by_rule(rule.made));
    Ok(claims.map(|claim| object.text("claim", claim)).chain(access).collect())
}

pub(super) fn describe_issuer(view: &View<'_>, issuer: IssuerName) -> Properties {
    let Some(object) = name_issuer(view, &issuer)? else { return Ok(Vec::new()) };
    let Some(record) = view.read(key::Issuer { issuer })? else { return Ok(Vec::new()) };

    let mut properties = vec![object.text(URL, record.settings.url)];
    if let Some(ca) = &record.settings.ca_pem {
        properties.push(object.text("ca", make_fingerprint(&[ca])));
    }
    // Keys that are fetched from the URL change as a matter of routine.
    if !record.settings.fetches_keys {
        for IssuerKey { id, public } in &record.published.keys {
            let (PublicKey::Rs256 { n: one, e: other } | PublicKey::Es256 { x: one, y: other }) = public;
            properties.push(object.text("key", format!("{id} {}", make_fingerprint(&[one, other]))));
        }
    }
    properties.extend(record.settings.client_id.map(|client| object.text("client_id", client)));
    Ok(properties)
}

fn make_fingerprint(parts: &[&String]) -> String {
    let parts = Vec::from_iter(parts.iter().map(|part| part.as_bytes()));
    to_hex(&hash_parts("cinnabar audit fingerprint v1", &parts).as_bytes()[..16])
}

pub(super) fn describe_other_urls(view: &View<'_>, issuer: IssuerName) -> Properties {
    let Some(object) = name_issuer(view, &issuer)? else { return Ok(Vec::new()) };
    let urls = view.read(key::OtherUrls { issuer })?.unwrap_or_default().urls;
    Ok(urls.into_iter().map(|url| object.text("other_url", url)).collect())
}

pub(super) fn describe_issuer_options(view: &View<'_>, issuer: IssuerName) -> Properties {
    let Some(object) = name_issuer(view, &issuer)? else { return Ok(Vec::new()) };
    let options = view.read(key::IssuerOptions { issuer })?.unwrap_or_default();

    let claims = options.identifying_claims.iter();
    let mut properties =
        Vec::from_iter(claims.map(|claim| object.text("identifying_claim", claim_display_name(claim))));
    if options.all_rules {
        properties.push(object.text("all_rules", true));
    }
    Ok(properties)
}

/// Returns `None` below feature level 11.
fn name_issuer(view: &View<'_>, issuer: &IssuerName) -> Result<Option<Object>, Halt> {
    let object = Object { scope: GrantScope::Cluster, name: ObjectKind::Issuer.name_object(issuer) };
    Ok(view.supports(Feature::AuditedAccess)?.then_some(object))
}
