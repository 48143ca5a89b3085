//! Replaces the ids of accounts and stores by their names, for people. JSON keeps the ids.

use std::collections::BTreeMap;

use client::{Client, ClientError};
use wire::v1;

use super::{Session, fetch};

/// The account and the store that a role or a token is limited to. Each is empty if there is no such limit.
type Reach<'a> = (&'a mut String, &'a mut String);

pub(super) async fn replace_in_tokens(session: &Session, client: &Client, tokens: &mut [v1::OperatorToken]) {
    if !session.out.is_json() {
        replace_ids(tokens.iter_mut().flat_map(list_reaches), |account, store| fetch_name(client, account, store)).await;
    }
}

pub(super) async fn replace_in_members(session: &Session, client: &Client, members: &mut [v1::RoleMember]) {
    if !session.out.is_json() {
        let reaches = members.iter_mut().flat_map(|member| &mut member.roles).map(|role| (&mut role.account, &mut role.store));
        replace_ids(reaches, |account, store| fetch_name(client, account, store)).await;
    }
}

pub(super) async fn replace_in_exposure(session: &Session, client: &Client, secrets: &mut [v1::ExposedSecret]) {
    if !session.out.is_json() {
        // The stores have their names already.
        let mut no_stores = vec![String::new(); secrets.len()];
        let reaches = secrets.iter_mut().map(|secret| &mut secret.account_id).zip(&mut no_stores);
        replace_ids(reaches, |account, store| fetch_name(client, account, store)).await;
    }
}

fn list_reaches(token: &mut v1::OperatorToken) -> impl Iterator<Item = Reach<'_>> {
    let grants = token.grants.iter_mut().map(|grant| (&mut grant.account, &mut grant.store));
    grants.chain(token.reach.iter_mut().map(|reach| (&mut reach.account, &mut reach.store)))
}

/// Fetches the name of the store, or without one of the account. It does not list stores, because that may create the default store.
async fn fetch_name(client: &Client, account: String, store: Option<String>) -> Result<String, ClientError> {
    match store {
        Some(store) => Ok(fetch::store(client, v1::StoreRef { account, store }).await?.name),
        None => Ok(client.show_account(v1::ShowAccountRequest { account }).await?.name),
    }
}

/// Asks once for each id. An id stays if its record is deleted, or hidden from the caller.
async fn replace_ids(
    reaches: impl Iterator<Item = Reach<'_>>,
    fetch_name: impl AsyncFn(String, Option<String>) -> Result<String, ClientError>,
) {
    let mut names = BTreeMap::new();
    for (account, store) in reaches {
        let account_id = account.clone();
        for (store_id, id) in [(None, account), (Some(store.clone()), store)] {
            if !id.is_empty() && !names.contains_key(id) {
                match fetch_name(account_id.clone(), store_id).await {
                    // The cluster no longer answers. Do not wait for the timeout again with each further id.
                    Err(error) if error.kind().retryable() => return,
                    name => names.insert(id.clone(), name.ok()),
                };
            }
            if let Some(Some(name)) = names.get(id) {
                id.clone_from(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use wire::{ErrorKind, PublicError};

    use super::*;

    #[tokio::test]
    async fn known_ids_become_names_and_others_stay() {
        for (kind, last, expected_calls) in [(ErrorKind::NotFound, "acme/shop", 3), (ErrorKind::Unavailable, "a1/s1", 2)] {
            let grant = |account: &str, store: &str| v1::TokenGrant { role: "admin".into(), account: account.into(), store: store.into() };
            let mut token = v1::OperatorToken {
                grants: vec![grant("", ""), grant("a1", ""), grant("a1", "gone")],
                reach: vec![v1::TokenReach { account: "a1".into(), store: "s1".into() }],
                ..Default::default()
            };
            let calls = Cell::new(0);
            let fetch_name = async |account: String, store: Option<String>| {
                calls.set(calls.get() + 1);
                let error = PublicError::new(kind, "refused");
                match (account.as_str(), store.as_deref()) {
                    ("a1", None) => Ok("acme".to_owned()),
                    ("a1", Some("s1")) => Ok("shop".to_owned()),
                    _ => Err(ClientError { call: "stores.show", server: String::new(), error, attempts: 1, is_change: false }),
                }
            };
            replace_ids(list_reaches(&mut token), fetch_name).await;
            let reaches: Vec<_> = list_reaches(&mut token).map(|(account, store)| format!("{account}/{store}")).collect();
            assert_eq!(reaches, ["/", "acme/", "acme/gone", last]);
            assert_eq!(calls.get(), expected_calls);
        }
    }
}
