//! Backups: saved over the public API or on a schedule, and opened with the node's key.

use std::time::Duration;

use backup::{OpenedBackup, Origin};
use runtime::config::{BackupsConfig, DurationOrNever};
use seal::NodeKeyPair;
use state::{Grant, GrantScope, Role};
use wire::{
    ErrorKind,
    v1::{self, save_backup_reply::Part},
};

use crate::harness::{Fixture, create, item, rejected, until, with_store};

/// Saves a backup. Returns the message before its data, and the data itself.
async fn save(client: &client::Client) -> (v1::BackupBegin, Vec<u8>) {
    let mut parts = client.save_backup().await.unwrap();
    let Some(Part::Begin(begin)) = parts.next().await.unwrap() else { panic!("the beginning comes first") };

    let mut bytes = Vec::new();
    loop {
        match parts.next().await.unwrap() {
            Some(Part::Data(data)) => bytes.extend_from_slice(&data),
            Some(Part::End(end)) => {
                assert_eq!(end.bytes, bytes.len() as u64);
                assert!(parts.next().await.unwrap().is_none());
                return (begin, bytes);
            }
            other => panic!("{other:?}"),
        }
    }
}

fn open(fixture: &Fixture, bytes: &[u8]) -> OpenedBackup {
    let key = runtime::read_secret_file(&fixture.at("node.key")).unwrap();
    backup::open(bytes, &NodeKeyPair::from_file_bytes(&key).unwrap(), Origin::Unproven).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_is_complete_and_encrypted() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    // These values fill several chunks.
    let items = (0..20).map(|number| item(&format!("HIDDEN-NAME-{number}"), vec![b'v'; 30_000])).collect();
    let receipt = client.write_secrets(create(items)).await.unwrap().receipt.unwrap();

    let (begin, bytes) = save(&client).await;
    assert!(begin.bytes_about.abs_diff(bytes.len() as u64) < 1000, "{} is about {}", begin.bytes_about, bytes.len());
    assert!(!bytes.windows(11).any(|window| window == b"HIDDEN-NAME"));
    assert!(backup::check(&bytes[..]).unwrap().chunks > 1);

    let opened = open(&fixture, &bytes);
    assert_eq!((opened.contents.accounts, opened.contents.stores, opened.contents.secrets), (1, 1, 20));
    assert!(opened.checked.header.position >= receipt.position.unwrap().into());
    assert_eq!(Some(v1::Position::from(opened.checked.header.position)), begin.position);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_counts_as_saved_only_once_confirmed() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let is_counted = async || client.status(v1::ShowStatusRequest {}).await.unwrap().archives.unwrap().saved_ms != 0;

    let mut parts = client.save_backup_to_confirm().await.unwrap();
    let index = loop {
        if let Part::End(end) = parts.next().await.unwrap().unwrap() {
            break end.index;
        }
    };

    let rejection = client.confirm_backup(v1::ConfirmBackupRequest { index: u64::MAX }).await.unwrap_err();
    assert_eq!(rejection.kind(), ErrorKind::InvalidArgument);
    assert!(!is_counted().await);

    client.confirm_backup(v1::ConfirmBackupRequest { index }).await.unwrap();
    assert!(is_counted().await);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_stream_aborts_when_token_or_role_is_revoked() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;

    // Far more data than the stream buffers.
    for batch in 0..8 {
        let items = (0..10).map(|number| item(&format!("S-{batch}-{number}"), vec![b'v'; 60_000])).collect();
        operator.write_secrets(create(items)).await.unwrap();
    }

    let role = |role: &str| v1::TokenGrant { role: role.to_owned(), ..Default::default() };
    let member = Some(v1::MemberRef { name: "backup".to_owned(), ..Default::default() });
    let roles = vec![role("super-administrator"), role("reporter")];
    operator
        .create_member(v1::CreateMemberRequest { member: member.clone(), roles, ..Default::default() })
        .await
        .unwrap();

    for expected in [ErrorKind::Unauthenticated, ErrorKind::Denied] {
        let request = v1::CreateTokenRequest { member: member.clone(), ..Default::default() };
        let created = operator.create_token(request).await.unwrap();
        let mut parts = node.client(&created.token).save_backup().await.unwrap();
        assert!(matches!(parts.next().await.unwrap(), Some(Part::Begin(_))));

        if expected == ErrorKind::Unauthenticated {
            operator
                .revoke_token(v1::RevokeTokenRequest { token_id: created.token_id, ..Default::default() })
                .await
                .unwrap();
        } else {
            let role = Some(role("super-administrator"));
            operator
                .revoke_role(v1::RevokeRoleRequest { member: member.clone(), role, ..Default::default() })
                .await
                .unwrap();
        }

        let end = loop {
            match parts.next().await {
                Ok(Some(Part::Data(_))) => {}
                end => break end,
            }
        };
        rejected(end, expected);
    }

    save(&operator).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_requires_cluster_super_administrator() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    with_store(&node.operator()).await;
    let account = node
        .operator()
        .list_accounts(v1::ListAccountsRequest::default())
        .await
        .unwrap()
        .accounts
        .remove(0)
        .id
        .parse()
        .unwrap();
    node.stop().await;

    let grant_of = |role, scope| vec![Grant { role, scope }];
    let [admin, own_account, cluster] = fixture
        .operators([
            grant_of(Role::Admin, GrantScope::Cluster),
            grant_of(Role::SuperAdministrator, GrantScope::Account(account)),
            grant_of(Role::SuperAdministrator, GrantScope::Cluster),
        ])
        .await;

    let node = fixture.start().await;
    for token in [admin, own_account] {
        let rejection = node.client(&token).save_backup().await.map(drop);
        assert!(rejected(rejection, ErrorKind::Denied).contains("may not save snapshots"));
    }
    save(&node.client(&cluster)).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_backups_are_valid_and_pruned() {
    let fixture = Fixture::new();
    let mut config = fixture.config();
    let dir = fixture.at("backups");
    config.backups =
        BackupsConfig { folder: dir.clone(), every: DurationOrNever::after(Duration::from_secs(1)), keep: 2 };

    // A backup dated in the future must neither stop the schedule nor count towards `keep`.
    let future = "cinnabar-21000101T000000Z-1.1.cbsnap";
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join(future), b"").unwrap();
    let node = fixture.start_with(config).await;

    let names = || {
        let entries = std::fs::read_dir(&dir).into_iter().flatten();
        let mut names: Vec<String> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.retain(|name| name.ends_with(".cbsnap") && name != future);
        names.sort();
        names
    };
    let first = until("a scheduled backup", async || names().first().cloned()).await;
    until("the first to be pushed out by two others", async || {
        (names().len() == 2 && !names().contains(&first)).then_some(())
    })
    .await;
    node.stop().await;

    let kept = names();
    assert!((2..=3).contains(&kept.len()), "{kept:?}");
    for name in kept {
        let bytes = std::fs::read(dir.join(&name)).unwrap();
        let header = open(&fixture, &bytes).checked.header;
        assert!(name.ends_with(&format!("-{}.cbsnap", header.position)), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_interrupted_by_shutdown_returns_error() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    // More data than the connection's flow control windows hold.
    for batch in 0..2 {
        let items = (0..50).map(|number| item(&format!("S-{batch}-{number}"), vec![b'v'; 60_000])).collect();
        client.write_secrets(create(items)).await.unwrap();
    }

    let mut parts = client.save_backup().await.unwrap();
    parts.next().await.unwrap();
    node.stop().await;

    let rejection = loop {
        match parts.next().await {
            Ok(Some(Part::Data(_))) => {}
            Ok(other) => panic!("{other:?}"),
            Err(error) => break error,
        }
    };
    assert_eq!(rejection.kind(), ErrorKind::Unavailable, "{}", rejection.error);
}
