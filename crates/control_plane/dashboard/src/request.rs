//! A [`PageRequest`] is the context of one request from a signed-in user.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use wire::{ErrorKind, PublicError, rpc::Rpc, v1};

use crate::{api::Api, fields::Fields, pages::apps, problem::Problem, site::Site};

pub(crate) type PageResult = Result<Response, Problem>;

/// A list shows this many rows on a page.
pub(crate) const ROWS: u32 = 50;

pub(crate) struct PageRequest {
    pub(crate) site: Arc<Site>,
    pub(crate) api: Api,
    /// The path prefix of every link in this session.
    pub(crate) base: String,
    /// The URL path of this page, including `base`.
    pub(crate) path: String,
    pub(crate) params: Fields,
    pub(crate) query: Fields,
    pub(crate) form: Fields,
    pub(crate) who: v1::WhoAmIReply,
    /// The account named in the URL.
    pub(crate) account: Option<v1::Account>,
    /// The app whose own store the URL names.
    pub(crate) app: Option<v1::App>,
    pub(crate) last_account: String,
    /// Whether the dashboard has made the session's login, so that nothing else uses it.
    pub(crate) owns_login: bool,
    /// The operations that the user may perform in at least one account or store.
    allowed_anywhere: Vec<String>,
    /// The operations that the user may perform on the account or store named in the URL.
    allowed_here: v1::ListAllowedReply,
}

impl PageRequest {
    /// Fetches the user's identity and permissions. Fails if the session is no longer valid.
    pub(crate) async fn begin(
        site: Arc<Site>,
        api: Api,
        base: String,
        uri: &http::Uri,
        params: Fields,
        last_account: &str,
    ) -> Result<Self, PublicError> {
        let (who, allowed_here) =
            futures::try_join!(api.call(v1::WhoAmIRequest {}), api.call(v1::ListAllowedRequest::default()))?;

        let path = uri.path().to_owned();
        let query = Fields::from_query(uri.query().unwrap_or_default().as_bytes());
        let allowed_anywhere = allowed_here.within.clone();
        let last_account = last_account.to_owned();
        Ok(Self {
            site,
            api,
            base,
            path,
            params,
            query,
            form: Fields::default(),
            who,
            account: None,
            app: None,
            last_account,
            owns_login: false,
            allowed_anywhere,
            allowed_here,
        })
    }

    /// Checks the route's permission early, before the form is read. The node still authorizes every call.
    pub(crate) async fn authorize(&mut self, needs: Option<&str>) -> Result<(), Problem> {
        if self.params.has("account") {
            let v1::StoreRef { account, store } = self.store();
            let shown = self.call(v1::ShowAccountRequest { account: account.clone() });
            let (account, allowed_here) =
                futures::try_join!(shown, self.call(v1::ListAllowedRequest { account, store }))?;
            self.account = Some(account);
            self.allowed_here = allowed_here;
        }
        if self.params.has("store") && self.may::<v1::ListAppsRequest>() {
            self.app = apps::find(self, apps::By::Store(self.store().store)).await?.pop();
        }

        match needs {
            Some(operation) => require(is_listed(&self.allowed_here.within, operation)),
            None => Ok(()),
        }
    }

    pub(crate) async fn call<M: Rpc>(&self, message: M) -> Result<M::Reply, Problem> {
        Ok(self.api.call(message).await?)
    }

    pub(crate) fn may<M: Rpc>(&self) -> bool {
        is_listed(&self.allowed_here.operations, M::OPERATION)
    }

    /// Returns true if the user is allowed to send a request `M` on the current account, or on at least one of its
    /// stores.
    pub(crate) fn may_within<M: Rpc>(&self) -> bool {
        is_listed(&self.allowed_here.within, M::OPERATION)
    }

    /// Whether the user may make the call for something new, at least in one project or environment.
    pub(crate) fn may_in_place<M: Rpc>(&self) -> bool {
        self.may::<M>()
            || (self.may_within::<M>() && self.who.grants.iter().any(|grant| !grant.describe_place().is_empty()))
    }

    pub(crate) fn may_anywhere<M: Rpc>(&self) -> bool {
        is_listed(&self.allowed_anywhere, M::OPERATION)
    }

    /// Lists what the user may do in one store, for a page whose URL names none.
    pub(crate) async fn list_allowed_in(&self, store: &str) -> Result<Allowed, Problem> {
        let message = v1::ListAllowedRequest { account: self.account_id(), store: store.to_owned() };
        Ok(Allowed(self.call(message).await?.operations))
    }

    /// Returns false if the user's roles are limited to stores, projects or environments. The node then hides Workers,
    /// consumers and the quota.
    pub(crate) fn sees_whole_account(&self) -> bool {
        let covers = |account: &String| {
            account.is_empty() || self.account.as_ref().is_none_or(|open| [&open.id, &open.name].contains(&account))
        };
        let is_whole = |grant: &&v1::TokenGrant| grant.store.is_empty() && grant.describe_place().is_empty();
        self.who.grants.iter().filter(is_whole).any(|grant| covers(&grant.account))
    }

    pub(crate) fn account_id(&self) -> String {
        self.params.text("account")
    }

    pub(crate) fn account_name(&self) -> &str {
        self.account.as_ref().map_or("", |account| &account.name)
    }

    pub(crate) fn store(&self) -> v1::StoreRef {
        v1::StoreRef { account: self.account_id(), store: self.params.text("store") }
    }

    pub(crate) fn store_named(&self, store: &str) -> v1::StoreRef {
        v1::StoreRef { account: self.account_id(), store: store.to_owned() }
    }

    pub(crate) fn secret(&self) -> v1::SecretRef {
        v1::SecretRef {
            account: self.account_id(),
            store: self.params.text("store"),
            secret: self.params.text("secret"),
        }
    }

    /// Returns the secret that a form targets. Prefers the form's id to the name in the URL, so that a stale form
    /// cannot change a recreated secret of the same name.
    pub(crate) fn secret_in_form(&self) -> Option<v1::SecretRef> {
        let named = self.secret();
        Some(v1::SecretRef { secret: display::non_empty(self.form.text("id")).unwrap_or(named.secret), ..named })
    }

    /// Returns the secret named in the URL, as `STORE/NAME`.
    pub(crate) fn secret_path(&self) -> String {
        format!("{}/{}", self.params.text("store"), self.params.text("secret"))
    }

    pub(crate) fn url(&self, rest: &str) -> String {
        format!("{}{rest}", self.base)
    }

    /// Returns a URL within the current account. It uses the account's id, because names may contain any character.
    pub(crate) fn account_url(&self, rest: &str) -> String {
        self.url(&format!("/accounts/{}{rest}", encode(&self.account_id())))
    }

    pub(crate) fn store_url(&self, rest: &str) -> String {
        self.account_url(&format!("/stores/{}{rest}", encode(&self.params.text("store"))))
    }

    /// Returns the URL of the current store's app, or else of the store.
    pub(crate) fn app_or_store_url(&self) -> String {
        self.app.as_ref().map_or_else(|| self.store_url(""), |app| apps::url_of(self, app))
    }

    pub(crate) fn secret_url(&self, rest: &str) -> String {
        self.store_url(&format!("/secrets/{}{rest}", encode(&self.params.text("secret"))))
    }

    pub(crate) fn url_of_secret(&self, store: &str, name: &str) -> String {
        self.account_url(&format!("/stores/{}/secrets/{}", encode(store), encode(name)))
    }

    /// Returns the URL to poll for a change's propagation status.
    pub(crate) fn live_url(&self, position: types::Position, store: Option<v1::StoreRef>) -> String {
        let v1::StoreRef { account, store } = store.unwrap_or_default();
        add_query(&self.url("/live"), &[("at", &position.to_string()), ("account", &account), ("store", &store)])
    }

    /// Returns this page's URL with some query parameters changed. An empty value removes a parameter.
    pub(crate) fn url_with(&self, changes: &[(&str, &str)]) -> String {
        self.other_url_with(&self.path, changes)
    }

    /// Returns `path` with the current page's query parameters, after applying `changes` to them.
    pub(crate) fn other_url_with(&self, path: &str, changes: &[(&str, &str)]) -> String {
        let is_kept =
            |name: &str| !["done", "at", "undo"].contains(&name) && changes.iter().all(|(changed, _)| *changed != name);
        let kept: Vec<_> = self.query.pairs().filter(|(name, _)| is_kept(name)).collect();
        let kept = kept.iter().map(|(name, value)| (*name, value.as_ref()));
        add_query(path, &kept.chain(changes.iter().copied()).collect::<Vec<_>>())
    }

    /// Returns the row offset of this page in a list with page numbers.
    pub(crate) fn row_offset(&self) -> u64 {
        self.query.text("page").parse::<u64>().map_or(0, |page| page.saturating_sub(1).saturating_mul(ROWS.into()))
    }

    /// Returns the pagination parameters for a list call, with the page token from the URL.
    pub(crate) fn select_page(&self) -> Option<v1::Page> {
        Some(v1::Page { size: ROWS, token: self.query.text("after") })
    }

    /// Returns the CLI command for an action in this account. `words` must already be safe for a shell.
    pub(crate) fn command(&self, words: impl std::fmt::Display) -> String {
        format!("cinnabar {words} --account {}", quote(self.account_name()))
    }
}

/// The operations that the user may perform in a store.
#[derive(Default)]
pub(crate) struct Allowed(Vec<String>);

impl Allowed {
    pub(crate) fn may<M: Rpc>(&self) -> bool {
        is_listed(&self.0, M::OPERATION)
    }
}

/// Redirects after a write of values. Edges receive a staged value before they serve it, so the next page then shows the
/// rollout instead of the propagation.
pub(crate) fn finish_write(url: &str, notice: &str, reply: &v1::WriteSecretsReply) -> PageResult {
    if reply.rollout.is_some() { finish(url, "staged", None) } else { finish(url, notice, reply.receipt) }
}

/// Redirects after a write. The next page shows the message that `notice` selects, and the write's propagation to the
/// edges.
pub(crate) fn finish(url: &str, notice: &str, receipt: Option<v1::Receipt>) -> PageResult {
    let position =
        receipt.and_then(|receipt| receipt.position).map(|position| types::Position::from(position).to_string());
    Ok(Redirect::to(&add_query(url, &[("done", notice), ("at", &position.unwrap_or_default())])).into_response())
}

/// Appends query parameters to a URL, omitting those with empty values.
pub(crate) fn add_query(url: &str, fields: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let query = query.extend_pairs(fields.iter().filter(|(_, value)| !value.is_empty())).finish();
    if query.is_empty() { url.to_owned() } else { format!("{url}{}{query}", if url.contains('?') { '&' } else { '?' }) }
}

/// Percent-encodes a name for use as one path segment.
pub(crate) fn encode(name: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
    utf8_percent_encode(name, ENCODED).to_string()
}

/// Quotes text as a single shell word, because users copy the commands that pages show.
pub(crate) fn quote(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./@:=,".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", types::escape_invisible(text).replace('\'', r"'\''")) }
}

fn is_listed(allowed: &[String], operation: &str) -> bool {
    allowed.iter().any(|name| name == operation)
}

pub(crate) fn require(is_allowed: bool) -> Result<(), Problem> {
    if is_allowed {
        return Ok(());
    }

    Err(Problem::new(ErrorKind::Denied, "Your roles do not allow this. Ask a Super Administrator for one that does."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quote_produces_a_single_shell_word() {
        assert_eq!(quote("ana@example.com"), "ana@example.com");
        assert_eq!(quote("it's $(here); x"), r"'it'\''s $(here); x'");
    }
}
