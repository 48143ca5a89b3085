//! A write must ask for an empty value. Otherwise a forgotten field would blank a live secret.

use tests::process::{Fleet, new_secret, new_value};
use wire::{ErrorKind, v1};

#[tokio::test(flavor = "multi_thread")]
async fn empty_value_is_written_only_on_request() {
    let fleet = Fleet::start(1, 0).await;
    let operator = fleet.operator();
    operator.create_bound("DB", b"one").await;

    for (allow_empty, expected) in [(false, Some(ErrorKind::InvalidArgument)), (true, None)] {
        let by_reference = v1::SecretPut { secret: "DB".into(), ..Default::default() };
        for put in [new_secret("A", b""), new_value("B", b""), new_value("DB", b""), by_reference] {
            let put = v1::SecretPut { allow_empty, ..put };
            assert_eq!(operator.try_write([put.clone()]).await.err().map(|error| error.kind()), expected, "{put:?}");
        }
    }
}
