//! The precondition of calls that change a secret, over gRPC and REST.

use client::{Client, ClientError};
use hyper::Method;
use serde_json::json;
use wire::{ErrorKind, v1};

use crate::{
    harness::{
        ACCOUNT, Cluster, Fixture, change, create, delete, item, metadata, rejected, secret, set, show, update,
        with_store, write_one,
    },
    http::Rest,
};

async fn read_etag(client: &Client) -> String {
    show(client, "K").await.unwrap().etag
}

fn move_pointer(direction: v1::PointerMove, version: u64) -> v1::MovePointerRequest {
    v1::MovePointerRequest { secret: secret("K"), r#move: direction.into(), version, ..Default::default() }
}

/// Checks that `change` fails with every earlier etag, and passes with the present one.
async fn assert_conditional<T: std::fmt::Debug>(
    client: &Client,
    earlier: &mut Vec<String>,
    change: impl AsyncFn(String) -> Result<T, ClientError>,
) {
    for etag in &*earlier {
        assert_eq!(Box::pin(change(etag.clone())).await.unwrap_err().error.reason, "condition_failed");
    }
    let etag = read_etag(client).await;
    Box::pin(change(etag.clone())).await.unwrap();
    earlier.push(etag);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_earlier_etag_passes_after_any_change() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    let earlier = &mut vec!["nonsense".to_owned()];

    // The second round repeats the name, the values and the version numbers.
    for _ in 0..2 {
        client.write_secrets(create(vec![item("K", "1")])).await.unwrap();
        let write = async |etag| client.write_secrets(write_one(v1::SecretPut { etag, ..update("K", "2") })).await;
        assert_conditional(&client, earlier, write).await;

        let back = |etag| v1::MovePointerRequest { etag, ..move_pointer(v1::PointerMove::Rollback, 1) };
        assert_conditional(&client, earlier, async |etag| client.move_pointer(back(etag)).await).await;

        let remind =
            |etag| v1::ChangeSecretRequest { etag, ..change("K", v1::secret_edit::Edit::RotateEveryMs(86_400_000)) };
        assert_conditional(&client, earlier, async |etag| client.change_secret(remind(etag)).await).await;

        let destroy = |etag| v1::DestroySecretRequest { secret: secret("K"), version: 2, etag, ..Default::default() };
        assert_conditional(&client, earlier, async |etag| client.destroy_secret(destroy(etag)).await).await;

        let remove = |etag| {
            let mut request = delete(&["K"], false);
            request.delete[0].etag = etag;
            request
        };
        assert_conditional(&client, earlier, async |etag| client.write_secrets(remove(etag)).await).await;
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retry_does_not_get_the_etag_of_a_later_write() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("K", "1")])).await.unwrap();
    let request = v1::WriteSecretsRequest {
        request_id: "1".repeat(32),
        ..write_one(v1::SecretPut { etag: read_etag(&client).await, ..update("K", "2") })
    };
    let first = client.write_secrets(request.clone()).await.unwrap();
    assert_eq!(metadata(&first)[0].etag, read_etag(&client).await);

    client.write_secrets(set("K", "3")).await.unwrap();
    let etag = client.write_secrets(request).await.unwrap().secrets.remove(0).secret.unwrap().etag;
    rejected(
        client.write_secrets(write_one(v1::SecretPut { etag, ..update("K", "4") })).await,
        ErrorKind::Precondition,
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoting_a_named_version_never_promotes_another() {
    let cluster = Cluster::new(1).await;
    let node = cluster.start(1).await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("K", "1")])).await.unwrap();
    for value in ["2", "3"] {
        client.write_secrets(write_one(v1::SecretPut { candidate: true, ..update("K", value) })).await.unwrap();
    }

    rejected(client.move_pointer(move_pointer(v1::PointerMove::Promote, 2)).await, ErrorKind::Precondition);
    let promoted = client.move_pointer(move_pointer(v1::PointerMove::Promote, 3)).await.unwrap().secret.unwrap();
    assert_eq!((promoted.current_version, promoted.candidate_version), (3, 0));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rest_rejects_an_outdated_secret_that_is_sent_back() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("K", "1")])).await.unwrap();
    let rest = Rest::operator(&fixture, &node);
    let path = format!("/accounts/{ACCOUNT}/secrets_store/stores/default/secrets/K");

    let outdated = rest.get(&path).await.result().clone();
    let mut current = rest.patch(&path, &json!({"scopes": []})).await.result().clone();
    assert_eq!(rest.patch(&path, &outdated).await.status, 412);
    assert_eq!(rest.get(&path).await.result()["scopes"], json!([]));

    current["comment"] = json!("edited");
    assert_eq!(rest.patch(&path, &current).await.result()["comment"], "edited");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rest_obeys_if_match_and_rejects_a_patch_without_known_fields() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    client.write_secrets(create(vec![item("K", "1")])).await.unwrap();
    let rest = Rest::operator(&fixture, &node);
    let path = format!("/accounts/{ACCOUNT}/secrets_store/stores/default/secrets/K");
    let send = async |method, etag: &str, body| rest.send(method, &path, &[("if-match", etag)], body).await;

    let first = read_etag(&client).await;
    assert_eq!(rest.get(&path).await.header("etag"), Some(&*first));
    let misspelt = rest.patch(&path, &json!({"new_value": "2"})).await;
    assert_eq!(misspelt.status, 400, "{}", misspelt.body);

    let patched = send(Method::PATCH, &first, r#"{"value": "2"}"#).await;
    assert_eq!(send(Method::PATCH, &first, r#"{"value": "3"}"#).await.status, 412);
    assert_eq!(send(Method::PATCH, &first, r#"{"comment": "c"}"#).await.status, 412);
    assert_eq!(send(Method::DELETE, &first, "").await.status, 412);
    assert!(send(Method::DELETE, patched.header("etag").unwrap(), "").await.status.is_success());
    node.stop().await;
}
