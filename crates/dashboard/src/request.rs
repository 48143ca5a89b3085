//! A [`PageRequest`] is one request of somebody who is signed in.

use std::sync::Arc;

use axum::response::{IntoResponse, Redirect, Response};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use wire::{ErrorKind, PublicError, v1};

use crate::{
    api::{Api, Rpc},
    fields::Fields,
    problem::Problem,
    site::Site,
};

pub(crate) type PageResult = Result<Response, Problem>;

/// A list shows this many rows on a page.
pub(crate) const ROWS: u32 = 50;

pub(crate) struct PageRequest {
    pub(crate) site: Arc<Site>,
    pub(crate) api: Api,
    /// Every link of this session begins with this.
    pub(crate) base: String,
    /// The path of this page, with the base.
    pub(crate) path: String,
    pub(crate) params: Fields,
    pub(crate) query: Fields,
    pub(crate) form: Fields,
    pub(crate) who: v1::WhoAmIReply,
    /// The account in the path.
    pub(crate) account: Option<v1::Account>,
    pub(crate) last_account: String,
    /// The node allows these operations somewhere.
    anywhere: Vec<String>,
    /// It allows these at the account or store in the path.
    here: v1::ListAllowedReply,
}

impl PageRequest {
    /// Asks the node who the visitor is. Fails if the session has ended.
    pub(crate) async fn begin(
        site: Arc<Site>,
        api: Api,
        base: String,
        uri: &http::Uri,
        params: Fields,
        last_account: &str,
    ) -> Result<Self, PublicError> {
        let (who, here) =
            futures::try_join!(api.call(v1::WhoAmIRequest {}), api.call(v1::ListAllowedRequest::default()))?;
        let path = uri.path().to_owned();
        let query = Fields::from_query(uri.query().unwrap_or_default().as_bytes());
        let anywhere = here.within.clone();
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
            last_account,
            anywhere,
            here,
        })
    }

    /// Rejects a visitor whom the node would reject, before their form is read. The node checks each call again.
    pub(crate) async fn admit(&mut self, needs: Option<&str>) -> Result<(), Problem> {
        if self.params.has("account") {
            let v1::StoreRef { account, store } = self.store();
            let shown = self.call(v1::ShowAccountRequest { account: account.clone() });
            let (account, here) = futures::try_join!(shown, self.call(v1::ListAllowedRequest { account, store }))?;
            (self.account, self.here) = (Some(account), here);
        }
        needs.map_or(Ok(()), |operation| require(operation, self.may_within(operation)))
    }

    pub(crate) async fn call<M: Rpc>(&self, message: M) -> Result<M::Reply, Problem> {
        Ok(self.api.call(message).await?)
    }

    pub(crate) fn may(&self, operation: &str) -> bool {
        self.here.operations.iter().any(|allowed| allowed == operation)
    }

    /// Is also true if the visitor may do it in only one store of the account.
    pub(crate) fn may_within(&self, operation: &str) -> bool {
        self.here.within.iter().any(|allowed| allowed == operation)
    }

    pub(crate) fn may_anywhere(&self, operation: &str) -> bool {
        self.anywhere.iter().any(|allowed| allowed == operation)
    }

    /// Is false if the visitor has roles only in single stores. The node then shows neither workers, consumers nor the
    /// quota.
    pub(crate) fn sees_whole_account(&self) -> bool {
        let covers =
            |account: &String| account.is_empty() || self.account.as_ref().is_none_or(|open| open.id == *account);
        self.who.grants.iter().any(|grant| grant.store.is_empty() && covers(&grant.account))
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

    /// A form names its secret by id, so that it cannot change a later secret of the same name.
    pub(crate) fn secret_in_form(&self) -> Option<v1::SecretRef> {
        let named = self.secret();
        Some(v1::SecretRef { secret: display::non_empty(self.form.text("id")).unwrap_or(named.secret), ..named })
    }

    /// Returns the secret in the path as commands name it.
    pub(crate) fn secret_path(&self) -> String {
        format!("{}/{}", self.params.text("store"), self.params.text("secret"))
    }

    pub(crate) fn url(&self, rest: &str) -> String {
        format!("{}{rest}", self.base)
    }

    /// Accounts go by their ids, because their names may have any character.
    pub(crate) fn account_url(&self, rest: &str) -> String {
        self.url(&format!("/accounts/{}{rest}", encode(&self.account_id())))
    }

    pub(crate) fn store_url(&self, rest: &str) -> String {
        self.account_url(&format!("/stores/{}{rest}", encode(&self.params.text("store"))))
    }

    pub(crate) fn secret_url(&self, rest: &str) -> String {
        self.store_url(&format!("/secrets/{}{rest}", encode(&self.params.text("secret"))))
    }

    pub(crate) fn url_of_secret(&self, store: &str, name: &str) -> String {
        self.account_url(&format!("/stores/{}/secrets/{}", encode(store), encode(name)))
    }

    /// Returns the address that says how far a change has come.
    pub(crate) fn live_url(&self, position: types::Position, store: Option<v1::StoreRef>) -> String {
        let v1::StoreRef { account, store } = store.unwrap_or_default();
        add_query(&self.url("/live"), &[("at", &position.to_string()), ("account", &account), ("store", &store)])
    }

    /// Returns the address of this page with some fields of its query changed. An empty text removes a field.
    pub(crate) fn url_with(&self, changes: &[(&str, &str)]) -> String {
        self.other_url_with(&self.path, changes)
    }

    /// Does the same for another path, which takes the query of this page over.
    pub(crate) fn other_url_with(&self, path: &str, changes: &[(&str, &str)]) -> String {
        let is_kept =
            |name: &str| !["done", "at", "undo"].contains(&name) && changes.iter().all(|(changed, _)| *changed != name);
        let kept: Vec<_> = self.query.pairs().filter(|(name, _)| is_kept(name)).collect();
        let kept = kept.iter().map(|(name, value)| (*name, value.as_ref()));
        add_query(path, &kept.chain(changes.iter().copied()).collect::<Vec<_>>())
    }

    /// Returns how many rows lie before this page of a numbered list.
    pub(crate) fn count_skipped(&self) -> u64 {
        self.query.text("page").parse::<u64>().map_or(0, |page| page.saturating_sub(1).saturating_mul(ROWS.into()))
    }

    /// Selects this page of a list that goes by tokens.
    pub(crate) fn select_page(&self) -> Option<v1::Page> {
        Some(v1::Page { size: ROWS, token: self.query.text("after") })
    }

    /// Returns the command line for an action in this account. `words` must need no quotes.
    pub(crate) fn command(&self, words: impl std::fmt::Display) -> String {
        format!("cinnabar {words} --account {}", quote(self.account_name()))
    }
}

/// Ends a change. The next page says what was done, and shows the change arriving at the edges.
pub(crate) fn finish(url: &str, done: &str, receipt: Option<v1::Receipt>) -> PageResult {
    let position =
        receipt.and_then(|receipt| receipt.position).map(|position| types::Position::from(position).to_string());
    Ok(Redirect::to(&add_query(url, &[("done", done), ("at", &position.unwrap_or_default())])).into_response())
}

/// Leaves out fields that are empty.
pub(crate) fn add_query(url: &str, fields: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let query = query.extend_pairs(fields.iter().filter(|(_, value)| !value.is_empty())).finish();
    if query.is_empty() { url.to_owned() } else { format!("{url}{}{query}", if url.contains('?') { '&' } else { '?' }) }
}

/// Makes a name fit for one segment of a path.
pub(crate) fn encode(name: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
    utf8_percent_encode(name, ENCODED).to_string()
}

/// Makes a text one word for a shell, since people copy the commands that pages show.
pub(crate) fn quote(text: &str) -> String {
    let is_plain = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./@:=,".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", types::escape_invisible(text).replace('\'', r"'\''")) }
}

pub(crate) fn require(operation: &str, is_allowed: bool) -> Result<(), Problem> {
    let message =
        || format!("Your token does not allow this ({operation}). Ask a Super Administrator for a role that does.");
    if is_allowed { Ok(()) } else { Err(Problem::new(ErrorKind::Denied, message())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_in_a_command_stays_one_word() {
        assert_eq!(quote("ana@example.com"), "ana@example.com");
        assert_eq!(quote("it's $(here); x"), r"'it'\''s $(here); x'");
    }
}
