//! Tests the audit log through the public API: filters, pages, who may read it, and the export.

use client::Client;
use runtime::OsEntropy;
use seal::OperatorToken;
use wire::{
    ErrorKind,
    v1::{self, export_audit_reply::Part},
};

use crate::harness::{ACCOUNT, Fixture, create, item, rejected, set, until, with_store};

fn list_request(filter: v1::AuditFilter) -> v1::ListAuditRequest {
    v1::ListAuditRequest { filter: Some(filter), ..Default::default() }
}

async fn sequences(client: &Client, filter: v1::AuditFilter) -> Vec<u64> {
    client.list_audit(list_request(filter)).await.unwrap().entries.iter().map(|entry| entry.sequence).collect()
}

async fn token(client: &Client, name: &str, role: &str, account: &str, store: &str) -> v1::TokenReply {
    let grant = v1::TokenGrant {
        role: role.to_owned(),
        account: account.to_owned(),
        store: store.to_owned(),
        ..Default::default()
    };
    client
        .create_token(v1::CreateTokenRequest { name: name.to_owned(), grants: vec![grant], ..Default::default() })
        .await
        .unwrap()
}

/// Also checks that the audit log contains no secret values.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_supports_filters_and_pagination() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    let store = with_store(&operator).await;
    operator.write_secrets(create(vec![item("KEY", "swordfish-1"), item("OTHER", "swordfish-2")])).await.unwrap();
    let request = v1::WriteSecretsRequest { request_id: "ab".repeat(16), ..set("KEY", "swordfish-3") };
    operator.write_secrets(request).await.unwrap();
    rejected(operator.write_secrets(create(vec![item("KEY", "swordfish-4")])).await, ErrorKind::Precondition);

    let all = operator.list_audit(v1::ListAuditRequest::default()).await.unwrap();
    let head = all.head.clone().unwrap();
    assert_eq!(
        (all.entries[0].sequence, &all.entries[0].hash),
        (head.sequence, &head.hash),
        "newest first, and the head is the newest"
    );
    assert_eq!((all.held_from, all.missing.len(), all.next_cursor.as_str()), (1, 0, ""));
    assert!(all.entries.windows(2).all(|pair| pair[0].previous == pair[1].hash), "they are one chain");
    assert!(!format!("{all:?}").contains("swordfish"));

    // An entry records the action, target, principal, request id and outcome.
    let with = |change: fn(&mut v1::AuditFilter)| {
        let mut filter = v1::AuditFilter::default();
        change(&mut filter);
        filter
    };
    let set = operator
        .list_audit(list_request(with(|filter| filter.actions = vec!["set-value".into()])))
        .await
        .unwrap()
        .entries;
    let [entry] = &set[..] else { panic!("{set:?}") };
    let target = entry.target.clone().unwrap();
    assert_eq!((target.store_id, target.value_modified, entry.outcome.as_str()), (store.id.clone(), true, "done"));
    assert_eq!(
        (entry.request_id.as_str(), entry.principal.as_ref().unwrap().name.as_str()),
        ("abababababababababababababababab", "first-operator")
    );
    assert!(entry.peer.starts_with("127.0.0.1:") && !entry.label.is_empty());

    let number = entry.sequence;
    let denied = operator
        .list_audit(list_request(with(|filter| filter.outcome = "already-exists".into())))
        .await
        .unwrap()
        .entries;
    assert_eq!(denied.len(), 1);
    assert!(denied[0].message.contains("KEY"), "{}", denied[0].message);

    let names = |store: &str, secret: &str| v1::AuditFilter {
        account: ACCOUNT.into(),
        store: store.into(),
        secret: secret.into(),
        ..Default::default()
    };
    let of_key = sequences(&operator, names("default", "KEY")).await;
    assert_eq!(of_key[0], number);
    assert_eq!(sequences(&operator, names(&store.id, &target.secret_ids[0])).await, of_key, "by ids as by names");

    assert_eq!(sequences(&operator, with(|filter| filter.request_id = "ab".repeat(16))).await, [number]);
    assert_eq!(
        sequences(&operator, v1::AuditFilter { origin: entry.label.clone(), ..Default::default() }).await,
        [number]
    );
    let token_id = entry.principal.as_ref().unwrap().token_id.clone();
    assert!(sequences(&operator, v1::AuditFilter { token_id, ..Default::default() }).await.contains(&number));
    assert!(sequences(&operator, with(|filter| filter.principal = "nobody".into())).await.is_empty());
    assert!(sequences(&operator, with(|filter| filter.principal = "system".into())).await.contains(&1));

    let since = sequences(&operator, v1::AuditFilter { since_ms: entry.time_ms, ..Default::default() }).await;
    let before = sequences(&operator, v1::AuditFilter { before_ms: entry.time_ms, ..Default::default() }).await;
    assert!(since.contains(&number) && !before.contains(&number));
    assert_eq!(since.len() + before.len(), all.entries.len(), "each is on one side of any time");

    // Read page by page, in both directions.
    let page = |cursor: &str, oldest_first| v1::ListAuditRequest {
        cursor: cursor.into(),
        oldest_first,
        limit: 2,
        ..Default::default()
    };
    let mut found = Vec::new();
    let mut cursor = String::new();
    loop {
        let reply = operator.list_audit(page(&cursor, false)).await.unwrap();
        assert!(reply.entries.len() <= 2);
        found.extend(reply.entries.iter().map(|entry| entry.sequence));
        cursor = reply.next_cursor;
        if cursor.is_empty() {
            break;
        }
    }
    assert_eq!(found, (1..=head.sequence).rev().collect::<Vec<_>>());

    let first = operator.list_audit(page("", false)).await.unwrap();
    let second = operator.list_audit(page(&first.next_cursor, false)).await.unwrap();
    let back = operator.list_audit(page(&second.next_cursor, true)).await.unwrap();
    assert_eq!(back.entries[0].sequence, second.entries[0].sequence, "the other way from the same cursor");

    for (filter, field) in [
        (with(|filter| filter.actions = vec!["steal".into()]), "actions"),
        (with(|filter| filter.outcome = "maybe".into()), "outcome"),
        (with(|filter| filter.token_id = "x".into()), "token_id"),
        (with(|filter| filter.secret = "KEY".into()), "store"),
    ] {
        let message = rejected(operator.list_audit(list_request(filter)).await, ErrorKind::InvalidArgument);
        assert!(message.contains(field), "{message}");
    }
    rejected(operator.list_audit(page("x", false)).await, ErrorKind::InvalidArgument);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_audit_log_requires_super_administrator_role() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    let other =
        operator.create_account(v1::CreateAccountRequest { name: "other".into(), ..Default::default() }).await.unwrap();
    let other_store = v1::CreateStoreRequest { account: "other".into(), name: "default".into(), ..Default::default() };
    operator.create_store(other_store).await.unwrap();
    operator.write_secrets(create(vec![item("KEY", "v")])).await.unwrap();

    for role in ["admin", "deployer", "reporter"] {
        let created = token(&operator, role, role, "", "").await;
        let message =
            rejected(node.client(&created.token).list_audit(v1::ListAuditRequest::default()).await, ErrorKind::Denied);
        assert!(message.contains("read the audit log"), "{message}");
    }

    let mut auditors = Vec::new();
    for name in [ACCOUNT, "other"] {
        auditors.push((name, token(&operator, "auditor", "super-administrator", name, "").await));
    }
    let all = operator.list_audit(v1::ListAuditRequest::default()).await.unwrap().entries;

    // Returns an account's id and the sequence numbers of its entries.
    let account_entries = |name: &str| {
        let other_id = &other.account.as_ref().unwrap().id;
        let id = if name == "other" {
            other_id.clone()
        } else {
            let creation = all.iter().find(|entry| {
                entry.action == "create-account"
                    && entry.target.as_ref().is_some_and(|target| target.account_id != *other_id)
            });
            creation.unwrap().target.clone().unwrap().account_id
        };

        let entries = all.iter().filter(|entry| entry.target.as_ref().is_some_and(|target| target.account_id == id));
        let sequences: Vec<_> = entries.map(|entry| entry.sequence).collect();
        (id, sequences)
    };

    for (name, created) in auditors {
        let auditor = node.client(&created.token);
        let (_, expected) = account_entries(name);
        assert!(expected.len() >= 3, "the token that reads is among them");
        assert_eq!(sequences(&auditor, v1::AuditFilter::default()).await, expected, "{name}");

        // An account outside the caller's reach looks unknown by id and by name. Entries for that account's tokens are
        // hidden too.
        let (foreign_account, _) = account_entries(if name == "other" { ACCOUNT } else { "other" });
        rejected(
            auditor.list_audit(list_request(v1::AuditFilter { account: foreign_account, ..Default::default() })).await,
            ErrorKind::NotFound,
        );
        assert!(
            sequences(&auditor, v1::AuditFilter { token_id: created.token_id, ..Default::default() })
                .await
                .iter()
                .all(|one| expected.contains(one))
        );
    }

    let created = token(&operator, "auditor", "super-administrator", ACCOUNT, "default").await;
    let seen = node.client(&created.token).list_audit(v1::ListAuditRequest::default()).await.unwrap().entries;
    assert!(
        !seen.is_empty() && seen.iter().all(|entry| !entry.target.as_ref().unwrap().store_id.is_empty()),
        "of its store alone"
    );
    node.stop().await;
}

/// Formats an entry that has grants as `action grantee roles permission`.
fn describe_grants(entry: v1::AuditEntry) -> Option<String> {
    let target = entry.target.unwrap();
    let roles: Vec<_> = target.grants.iter().map(|grant| grant.split(' ').next().unwrap().to_owned()).collect();
    if roles.is_empty() {
        return None;
    }

    let grantee = if target.member.is_empty() { target.token_name } else { target.member };
    Some(format!("{} {} {} {}", entry.action, grantee.split(' ').next().unwrap(), roles.join("+"), target.permission))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_changes_are_audited_under_their_account() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    operator.create_account(v1::CreateAccountRequest { name: "other".into(), ..Default::default() }).await.unwrap();
    let auditor = token(&operator, "auditor", "super-administrator", ACCOUNT, "").await;
    let grant =
        |role: &str, account: &str| v1::TokenGrant { role: role.into(), account: account.into(), ..Default::default() };

    let ci = token(&operator, "ci", "admin", ACCOUNT, "").await;
    let rolled = operator
        .roll_token(v1::RollTokenRequest { token_id: ci.token_id.clone(), ..Default::default() })
        .await
        .unwrap();
    operator.revoke_token(v1::RevokeTokenRequest { token_id: rolled.token_id, ..Default::default() }).await.unwrap();

    let member = |account: &str, name: &str| Some(v1::MemberRef { account: account.into(), name: name.into() });
    let roles = vec![grant("admin", ACCOUNT), grant("deployer", ACCOUNT)];
    operator
        .create_member(v1::CreateMemberRequest { member: member(ACCOUNT, "ann"), roles, ..Default::default() })
        .await
        .unwrap();
    let roles = vec![grant("reporter", ACCOUNT), grant("reporter", "other")];
    operator
        .create_member(v1::CreateMemberRequest { member: member("", "both"), roles, ..Default::default() })
        .await
        .unwrap();
    token(&operator, "elsewhere", "admin", "other", "").await;

    // Returns the audited grant changes, oldest first.
    let grant_history = async |client: &Client| {
        let filter = v1::AuditFilter { account: ACCOUNT.into(), ..Default::default() };
        let mut entries = client.list_audit(list_request(filter)).await.unwrap().entries;
        entries.reverse();
        entries.into_iter().filter_map(describe_grants).collect::<Vec<_>>()
    };
    let within = [
        "create-operator-token auditor super-administrator edit",
        "create-operator-token ci admin edit",
        "roll-operator-token ci admin edit",
        "revoke-operator-token ci admin edit",
        "create-member ann admin+deployer ",
    ];

    // Only an auditor of the whole cluster sees grants that reach into another account.
    assert_eq!(grant_history(&node.client(&auditor.token)).await, within);
    assert_eq!(grant_history(&operator).await, [&within[..], &["create-member both reporter+reporter "]].concat());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_export_forms_a_hash_chain() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    for number in 0..20 {
        operator.write_secrets(create(vec![item(&format!("KEY{number}"), "swordfish")])).await.unwrap();
    }

    let parts = async |client: &Client, filter: v1::AuditFilter| {
        let mut stream =
            client.export_audit(v1::ExportAuditRequest { filter: Some(filter), after: None }).await.unwrap();
        let mut parts = Vec::new();
        while let Some(part) = stream.next().await.unwrap() {
            parts.push(part);
        }
        parts
    };

    let whole = parts(&operator, v1::AuditFilter::default()).await;
    let [Part::Begin(begin), entries @ .., Part::End(end)] = &whole[..] else { panic!("{whole:?}") };
    assert!(begin.whole && begin.cut.is_none() && begin.held_from == 1 && begin.signers.len() == 1, "{begin:?}");

    let mut previous = "0".repeat(64);
    for (part, sequence) in entries.iter().zip(1..) {
        let Part::Entry(entry) = part else { panic!("{part:?}") };
        assert_eq!((entry.sequence, &entry.previous), (sequence, &previous));
        assert_eq!(control::exported_audit_entry(&entry.stored).unwrap(), *entry, "what is shown is what is stored");
        assert!(!entry.stored.windows(9).any(|bytes| bytes == b"swordfish"));
        previous.clone_from(&entry.hash);
    }

    let head = end.head.clone().unwrap();
    assert_eq!((head.sequence, head.hash, end.entries), (entries.len() as u64, previous, entries.len() as u64));
    assert_eq!(end.signature.len(), 128);

    let Some(Part::Entry(late)) = entries.last() else { panic!("no entry") };
    let since = parts(&operator, v1::AuditFilter { since_ms: late.time_ms, ..Default::default() }).await;
    let [Part::Begin(begin), Part::Entry(first), .., Part::End(_)] = &since[..] else { panic!("{since:?}") };
    assert!(begin.whole && begin.held_from == 0 && first.sequence > 1, "nothing before it is missing: {begin:?}");

    let some = parts(&operator, v1::AuditFilter { actions: vec!["create-secrets".into()], ..Default::default() }).await;
    let [Part::Begin(begin), entries @ .., Part::End(_)] = &some[..] else { panic!("{some:?}") };
    assert!(!begin.whole && entries.len() == 20);

    let created = token(&operator, "auditor", "super-administrator", ACCOUNT, "").await;
    let own = parts(&node.client(&created.token), v1::AuditFilter::default()).await;
    assert!(matches!(&own[0], Part::Begin(begin) if !begin.whole));

    let reporter = token(&operator, "reporter", "reporter", "", "").await;
    let denied = node.client(&reporter.token).export_audit(v1::ExportAuditRequest::default()).await;
    assert_eq!(denied.err().unwrap().kind(), ErrorKind::Denied);
    node.stop().await;
}

/// Creates an account to mark a point in the log, and returns its audit entry.
async fn mark(client: &Client, name: &str) -> v1::AuditEntry {
    client.create_account(v1::CreateAccountRequest { name: name.into(), ..Default::default() }).await.unwrap();
    let filter = v1::AuditFilter { actions: vec!["create-account".into()], ..Default::default() };
    client.list_audit(list_request(filter)).await.unwrap().entries.remove(0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_of_unknown_tokens_adds_no_log_entries() {
    const FLOOD: u64 = 500;
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    let known = token(&operator, "known", "reporter", "", "").await;
    let before = mark(&operator, "before").await;

    let mut outcomes = std::collections::BTreeSet::new();
    for _ in 0..FLOOD / 50 {
        let token = OperatorToken::generate(&OsEntropy).text().expose().to_owned();
        let unauthenticated = node.client(&token);
        let calls = (0..50).map(|_| unauthenticated.list_accounts(v1::ListAccountsRequest::default()));
        for outcome in futures::future::join_all(calls).await {
            outcomes.insert(outcome.unwrap_err().kind().name());
        }
    }
    assert!(outcomes.contains("unauthenticated"), "{outcomes:?}");

    // Send a request that is audited. Once its entry appears, any entries caused by the earlier flood must have
    // appeared too.
    rejected(
        node.client(&known.token)
            .create_account(v1::CreateAccountRequest { name: "x".into(), ..Default::default() })
            .await,
        ErrorKind::Denied,
    );

    let filter = v1::AuditFilter { outcome: "noted".into(), ..Default::default() };
    let noted = until("the rejection is noted", || async {
        let entries = operator.list_audit(list_request(filter.clone())).await.unwrap().entries;
        let token_id_of = |row: &v1::AuditCall| {
            row.principal.as_ref().map(|principal| principal.token_id.clone()).unwrap_or_default()
        };
        let rejected = entries.iter().flat_map(|entry| &entry.calls).filter(|row| !row.refusal.is_empty());
        let principals: Vec<_> = rejected.map(token_id_of).collect();
        assert!(principals.iter().all(|principal| *principal == known.token_id), "{principals:?}");
        (!principals.is_empty()).then_some(entries.len() as u64)
    })
    .await;

    let after = mark(&operator, "after").await;
    assert_eq!(after.sequence, before.sequence + 1 + noted, "the audit log has nothing of it");
    // The only log entries in between are the ticks, one per second.
    let ticks = (after.time_ms - before.time_ms) / 1000 + 2;
    let moved = after.index - before.index - 1 - noted;
    assert!(moved <= ticks, "{moved} entries in the Raft log, and at most {ticks} ticks");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_notes_summarise_reads_and_rejections() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    let store = with_store(&operator).await;
    operator.create_account(v1::CreateAccountRequest { name: "other".into(), ..Default::default() }).await.unwrap();
    let created = token(&operator, "curious", "reporter", ACCOUNT, "").await;
    let curious = node.client(&created.token);

    for _ in 0..3 {
        curious
            .list_secrets(v1::ListSecretsRequest { store: crate::harness::store("default"), ..Default::default() })
            .await
            .unwrap();
    }
    curious
        .preview_delete(v1::PreviewDeleteRequest { store: crate::harness::store("default"), ..Default::default() })
        .await
        .unwrap();
    for _ in 0..5 {
        rejected(curious.write_secrets(create(vec![item("KEY", "swordfish")])).await, ErrorKind::Denied);
    }
    rejected(curious.show_account(v1::ShowAccountRequest { account: "other".into() }).await, ErrorKind::NotFound);

    let filter = v1::AuditFilter { principal: "curious".into(), outcome: "noted".into(), ..Default::default() };
    let rows = until("the calls are noted", || async {
        let entries = operator.list_audit(list_request(filter.clone())).await.unwrap().entries;
        assert!(
            entries.iter().all(|entry| entry.action == "note-calls" && entry.principal.as_ref().unwrap().node_id == 1)
        );
        let rows: Vec<_> = entries.into_iter().flat_map(|entry| entry.calls).collect();
        let denied: u64 = rows.iter().filter(|row| row.refusal == "denied").map(|row| row.count).sum();
        let read: u64 = rows.iter().filter(|row| row.call == "secrets.list").map(|row| row.count).sum();
        (denied == 5 && read == 3 && rows.iter().any(|row| row.refusal == "not-found")).then_some(rows)
    })
    .await;

    let denied = rows.iter().find(|row| row.refusal == "denied").unwrap();
    assert_eq!((denied.call.as_str(), denied.store_id.as_str()), ("secrets.write", store.id.as_str()));
    assert_eq!(denied.principal.as_ref().unwrap().token_id, created.token_id);
    assert!(denied.peer.starts_with("127.0.0.1:") && denied.first_ms <= denied.last_ms);

    let missed = rows.iter().find(|row| row.refusal == "not-found").unwrap();
    assert_eq!(
        (missed.call.as_str(), missed.account_id.as_str()),
        ("accounts.show", ""),
        "what it asked for is not its own"
    );
    assert!(!format!("{rows:?}").contains("swordfish"));

    // An auditor of the account sees its rows, and an auditor of another account sees none of them.
    let auditor = token(&operator, "auditor", "super-administrator", ACCOUNT, "").await;
    let seen = node.client(&auditor.token).list_audit(list_request(filter.clone())).await.unwrap().entries;
    assert!(seen.iter().flat_map(|entry| &entry.calls).all(|row| !row.account_id.is_empty()) && !seen.is_empty());
    let elsewhere = token(&operator, "elsewhere", "super-administrator", "other", "").await;
    assert!(node.client(&elsewhere.token).list_audit(list_request(filter.clone())).await.unwrap().entries.is_empty());

    let whole = operator
        .list_audit(list_request(v1::AuditFilter { actions: vec!["note-calls".into()], ..Default::default() }))
        .await
        .unwrap();
    let mut notes = whole.entries;
    notes.reverse();
    assert!(
        notes.windows(2).all(|pair| pair[1].note_number == pair[0].note_number + 1),
        "the node's own notes have no gap"
    );

    // Over REST, each row is an event. Its id contains the row's index in the whole note, even if the caller sees only
    // some rows.
    let rest = crate::http::Rest::operator(&fixture, &node);
    let events = format!("/accounts/{}/logs/audit", store.account_id);
    let all = rest.get(&format!("{events}?since=2020-01-01&before=2100-01-01")).await;
    let mut kinds = std::collections::BTreeMap::new();
    for event in all.result().as_array().unwrap() {
        let id = event["id"].as_str().unwrap();
        let Some((sequence, index)) = id.split_once('.') else { continue };
        let note = notes.iter().find(|note| note.sequence.to_string() == sequence);
        let Some(note) = note else { continue };

        let row = &note.calls[index.parse::<usize>().unwrap()];
        assert_eq!(event["resource"]["request"]["call"], row.call.as_str(), "{id}");
        let history = rest.get(&format!("{events}/{id}/history")).await;
        assert!(
            history.result().as_array().unwrap().iter().all(|one| one["resource"]["id"] == event["resource"]["id"]),
            "{id}"
        );
        kinds.insert(row.call.clone(), event["action"]["type"].as_str().unwrap().to_owned());
    }
    assert_eq!((&*kinds["secrets.write"], &*kinds["stores.preview_delete"]), ("update", "view"));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rest_audit_log_serves_v1_and_v2_formats() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    let store = with_store(&operator).await;

    operator.write_secrets(create(vec![item("KEY", "swordfish")])).await.unwrap();
    let request = v1::DuplicateSecretRequest {
        source: crate::harness::secret("KEY"),
        name: "COPY".into(),
        scopes: vec!["workers".into()],
        ..Default::default()
    };
    let copy = operator.duplicate_secret(request).await.unwrap().secret.unwrap();
    operator.write_secrets(set("COPY", "swordfish-2")).await.unwrap();
    rejected(operator.write_secrets(create(vec![item("KEY", "swordfish-3")])).await, ErrorKind::Precondition);

    let rest = crate::http::Rest::operator(&fixture, &node);
    let account = format!("/accounts/{}", store.account_id);
    let v2 = format!("{account}/logs/audit?since=2020-01-01&before=2100-01-01T00:00:00Z");

    let all = rest.get(&v2).await;
    let events = all.result().as_array().unwrap().clone();
    assert!(!all.body.to_string().contains("swordfish"));

    let rejected = &events[0];
    assert_eq!((&rejected["action"]["result"], &rejected["action"]["type"]), (&"failure".into(), &"create".into()));

    let changed = &events[1];
    assert_eq!(changed["resource"]["id"], copy.id.as_str());
    assert_eq!(
        (&changed["action"]["type"], &changed["resource"]["request"]["value_modified"]),
        (&"update".into(), &true.into())
    );
    assert_eq!(
        (&changed["actor"]["context"], &changed["actor"]["type"], &changed["actor"]["ip_address"]),
        (&"api_token".into(), &"user".into(), &"127.0.0.1".into())
    );
    assert_eq!(
        (&changed["resource"]["product"], &changed["resource"]["type"]),
        (&"secrets_store".into(), &"secret".into())
    );
    assert_eq!(changed["account"]["name"], ACCOUNT);

    let copied = &events[2];
    assert_eq!(copied["resource"]["request"]["duplicated_from_id"].as_str().map(str::len), Some(32));
    assert_eq!(copied["action"]["type"], "create");

    // Read page by page, with either form of the cursor.
    let mut paged = Vec::new();
    let mut cursor = String::new();
    loop {
        let page = rest.get(&format!("{v2}&limit=2&cursor={cursor}")).await;
        paged.extend(page.result().as_array().unwrap().clone());
        let info = &page.body["result_info"];
        assert_eq!(info["cursor"], info["cursors"]["after"]);
        cursor = info["cursor"].as_str().unwrap().to_owned();
        if cursor.is_empty() {
            break;
        }
    }
    assert_eq!(paged, events);

    let mut ascending = rest.get(&format!("{v2}&direction=asc")).await.result().as_array().unwrap().clone();
    ascending.reverse();
    assert_eq!(ascending, events);

    let count = async |query: &str| rest.get(&format!("{v2}{query}")).await.result().as_array().unwrap().len();
    assert_eq!(count("&action_type=update").await, 1);
    assert_eq!(count("&action_type.not=create&action_type.not=update").await, 0);
    assert_eq!(count("&actor_email.not=first-operator").await, 0);
    assert_eq!(count("&action_result=failure").await, 1);
    assert_eq!(count("&resource_product.not=secrets_store").await, 0);

    for wrong in ["?before=2100-01-01", "?since=2020-01-01", "?since=x&before=2100-01-01"] {
        assert_eq!(rest.get(&format!("{account}/logs/audit{wrong}")).await.error().0, 400, "{wrong}");
    }

    let history = rest.get(&format!("{account}/logs/audit/{}/history", changed["id"].as_str().unwrap())).await;
    assert_eq!(history.result().as_array().unwrap()[..], events[1..3], "of the copy");
    assert_eq!(rest.get(&format!("{account}/logs/audit/999999/history")).await.error().0, 404);

    let categories = rest.get(&format!("{account}/logs/audit/product_categories")).await;
    assert_eq!(categories.result()[0]["products"][0], "secrets_store");

    let v1 = rest.get(&format!("{account}/audit_logs?per_page=100")).await;
    let mut older = v1.result().as_array().unwrap().clone();
    // Skip any notes of reads and rejections that were logged after the rejected write.
    older.drain(..older.iter().position(|event| event["id"] == rejected["id"]).unwrap());
    assert_eq!((&older[0]["action"]["result"], &older[1]["action"]["result"]), (&false.into(), &true.into()));
    assert_eq!(rest.get(&format!("{account}/audit_logs?per_page=2")).await.result().as_array().unwrap().len(), 2);
    assert_eq!(
        (&older[1]["owner"]["id"], &older[1]["metadata"]["value_modified"]),
        (&store.account_id.as_str().into(), &true.into())
    );
    assert_eq!(
        (&older[1]["id"], &older[1]["interface"], &older[1]["newValue"]),
        (&changed["id"], &"API".into(), &"".into())
    );

    assert_eq!(
        rest.get(&format!("{account}/audit_logs?page=50")).await.result(),
        &serde_json::json!([]),
        "past the end"
    );
    assert_eq!(
        rest.get(&format!("{account}/audit_logs?page=5000&per_page=100")).await.result(),
        &serde_json::json!([]),
        "however far"
    );

    // Callers without permission to read the log are denied, as are callers from another account.
    let reporter = token(&operator, "reporter", "reporter", ACCOUNT, "").await;
    assert_eq!(rest.with_token(&reporter.token).get(&v2).await.error().0, 403);
    let other =
        operator.create_account(v1::CreateAccountRequest { name: "other".into(), ..Default::default() }).await.unwrap();
    let elsewhere = token(&operator, "elsewhere", "super-administrator", &other.account.unwrap().id, "").await;
    assert_eq!(rest.with_token(&elsewhere.token).get(&v2).await.error().0, 403);
    node.stop().await;
}
