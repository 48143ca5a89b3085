//! Expiry and rotation reminders, and their metric.

use wire::v1;

use crate::harness::{Fixture, change, create, item, metadata, metrics, set, store, until, with_store};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overdue_secret_is_reported_and_remains_writable() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;

    let reminder = Some(v1::Reminder { expires_ms: 1, rotate_every_ms: 86_400_000 });
    let create = create(["A", "B"].map(|name| v1::SecretPut { reminder, ..item(name, "v") }).into());
    let created = metadata(&client.write_secrets(create).await.unwrap());
    assert!(created.iter().all(|secret| secret.overdue && secret.due_ms == 1 && secret.rotate_every_ms == 86_400_000));

    client.write_secrets(set("A", "still set")).await.unwrap();
    let edit = change("A", v1::secret_edit::Edit::ExpiresMs(0));
    let edited = client.change_secret(edit).await.unwrap().secret.unwrap();
    assert_eq!((edited.expires_ms, edited.overdue), (0, false));
    assert!(edited.due_ms > edited.created_ms);

    let listed = client
        .list_secrets(v1::ListSecretsRequest { store: store("default"), ..Default::default() })
        .await
        .unwrap()
        .secrets;
    assert_eq!(listed.iter().map(|secret| secret.overdue).collect::<Vec<_>>(), [false, true]);
    until("one overdue secret in the metrics", || async {
        let text = metrics().render();
        text.contains("cinnabar_control_secrets_overdue{kind=\"expiry\"} 1").then_some(())
    })
    .await;
    node.stop().await;
}
