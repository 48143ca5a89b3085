//! A write must ask for an empty value. Otherwise a forgotten field would blank a live secret.

use tests::process::Fleet;
use wire::{ErrorKind, v1};

#[tokio::test(flavor = "multi_thread")]
async fn empty_value_is_written_only_on_request() {
    let fleet = Fleet::start(1, 0).await;
    let operator = fleet.operator();
    let client = &operator.client;
    operator.create_bound("DB", b"one").await;

    for (allow_empty, expected) in [(false, Some(ErrorKind::InvalidArgument)), (true, None)] {
        let store = Some(operator.store());
        let new = |name: &str| vec![v1::NewSecret { name: name.into(), allow_empty, ..Default::default() }];
        let values = vec![v1::NewValue { secret: "DB".into(), allow_empty, ..Default::default() }];

        let errors = [
            client
                .create_secrets(v1::CreateSecretsRequest {
                    store: store.clone(),
                    secrets: new("A"),
                    ..Default::default()
                })
                .await
                .err(),
            client
                .set_value(v1::SetValueRequest {
                    secret: Some(operator.secret("DB")),
                    allow_empty,
                    ..Default::default()
                })
                .await
                .err(),
            client.set_values(v1::SetValuesRequest { store: store.clone(), values, ..Default::default() }).await.err(),
            client.set_values(v1::SetValuesRequest { store, create: new("B"), ..Default::default() }).await.err(),
        ];
        assert_eq!(errors.map(|error| error.map(|error| error.kind())), [expected; 4]);
    }
}
