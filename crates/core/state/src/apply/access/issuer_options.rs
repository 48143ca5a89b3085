//! Issuer options. An issuer's OAuth client secret counts as a use of the KEK epoch that protects it, so a KEK rotation
//! must reseal the client secret before it can destroy that epoch.

use types::{DekId, IssuerName};

use crate::{
    IssuerEdit, Reason, RecordError, ReplyBody, State,
    apply::{Verdict, View, keys::deks, reject},
    key,
    record::{ClientSecret, IssuerOptions, Preset},
};

impl State {
    pub fn issuer_options(&self, issuer: &IssuerName) -> Result<IssuerOptions, RecordError> {
        Ok(self.read_control(key::IssuerOptions { issuer: issuer.clone() })?.unwrap_or_default())
    }
}

pub(crate) fn edit(view: &mut View<'_>, issuer: &IssuerName, edits: &[IssuerEdit]) -> Verdict<ReplyBody> {
    let key = key::IssuerOptions { issuer: issuer.clone() };
    let settings =
        view.require(key::Issuer { issuer: issuer.clone() }, || Reason::NoIssuer { issuer: issuer.clone() })?.settings;

    let mut options = view.read(key.clone())?.unwrap_or_default();
    for edit in edits.iter().cloned() {
        match edit {
            // URLs are part of the issuer's own record.
            IssuerEdit::Urls(_) => {}
            IssuerEdit::IdentifyingClaims(claims) if settings.preset == Preset::Generic => {
                options.identifying_claims = claims
            }
            IssuerEdit::IdentifyingClaims(_) => {
                return reject(Reason::PresetHasOwnClaims { preset: settings.preset.name() });
            }
            _ if settings.client_id.is_none() => return reject(Reason::IssuerNotForPeople { issuer: issuer.clone() }),
            IssuerEdit::ClientSecret(new) => {
                let old_wrap = options.client_secret.as_ref().map(|old| &old.wrap);
                let new_wrap = new.as_ref().map(|new| &new.wrap);
                deks::replace_wrap(view, old_wrap, new_wrap)?;
                options.client_secret = new;
            }
            IssuerEdit::AllRules(all_rules) => options.all_rules = all_rules,
            IssuerEdit::Userinfo(userinfo) => options.userinfo = userinfo,
            IssuerEdit::RedirectUri(uri) => options.redirect_uri = uri,
        }
    }

    view.put(key, &options);
    Ok(ReplyBody::IssuersChanged)
}

pub(crate) fn reseal(
    view: &mut View<'_>,
    issuer: &IssuerName,
    replaces: DekId,
    secret: &ClientSecret,
) -> Verdict<ReplyBody> {
    if view.state.issuer_options(issuer)?.client_secret.is_none_or(|old| old.dek != replaces) {
        return reject(Reason::IssuerChanged { issuer: issuer.clone() });
    }
    edit(view, issuer, &[IssuerEdit::ClientSecret(Some(secret.clone()))])
}

pub(crate) fn remove(view: &mut View<'_>, issuer: &IssuerName) -> Verdict<()> {
    view.delete(key::IssuerOptions { issuer: issuer.clone() });
    deks::replace_wrap(view, view.state.issuer_options(issuer)?.client_secret.as_ref().map(|old| &old.wrap), None)
}
