//! Reads by Vault's paths from the cached index of a consumer's bindings.

use state::{
    TypedKey,
    record::{AppRecord, BindingTarget},
};
use types::StoreId;

use crate::{Authorized, VersionChoice, fixture::*};

impl Fixture {
    /// Reads on the fast path, then on the slow path, which refreshes the index, and on the fast path again.
    async fn read_path(&self, path: &'static str) -> [Option<String>; 3] {
        let caller = certified("worker/web");
        let open = |authorized: Option<Authorized>| Some(opened(self.lookup.decrypt(&authorized?)).unwrap().0);
        let fast =
            || open(self.lookup.with_cached_tree(&caller, |tree| tree.try_authorize(path, VersionChoice::Current)));

        let before = fast();
        let slow = self.lookup.with_tree(caller.clone(), move |tree| tree.authorize(path, VersionChoice::Current));
        [before, open(slow.await.ok()), fast()]
    }
}

fn expect(values: [&str; 3]) -> [Option<String>; 3] {
    values.map(|value| (!value.is_empty()).then(|| value.to_owned()))
}

#[tokio::test]
async fn index_outlives_new_values_but_not_new_bindings() {
    let mut fixture = Fixture::new();
    let secret = fixture.secret("prod--db", "workers", "one");
    fixture.bind("worker/web", "ALL", fixture.to_store());
    fixture.publish();
    assert_eq!(fixture.read_path("default/prod/db").await, expect(["", "one", "one"]));

    fixture.set(secret, "two");
    fixture.publish();
    assert_eq!(fixture.read_path("default/prod/db").await, expect(["two"; 3]));

    // A deeper store takes over the path, although it has no such secret.
    let deeper = StoreId::from_bytes([9; 16]);
    fixture.store(deeper, "default--prod", ACCOUNT);
    fixture.bind("worker/web", "DEEP", BindingTarget::Store { store: deeper, name: "default--prod".parse().unwrap() });
    fixture.publish();
    assert_eq!(fixture.read_path("default/prod/db").await, expect([""; 3]));

    fixture.remove(TypedKey::Store { store: deeper });
    fixture.publish();
    assert_eq!(fixture.read_path("default/prod/db").await, expect(["", "two", "two"]));

    fixture.unbind("worker/web", "ALL");
    fixture.publish();
    assert_eq!(fixture.read_path("default/prod/db").await, expect([""; 3]));
}

#[tokio::test]
async fn renamed_app_keeps_its_paths_until_the_name_is_released() {
    let mut fixture = Fixture::new();
    let app = AppRecord {
        store: STORE,
        project: None,
        environment: None,
        allowed: Default::default(),
        is_strict: true,
        extras: Default::default(),
    };
    let former = || TypedKey::FormerName { consumer: consumer("worker/old") };
    fixture.put(TypedKey::App { consumer: consumer("worker/default") }, app.encode());
    // The format, the length and the present name.
    fixture.put(former(), b"\x01\x07default"[..].into());
    fixture.bind("worker/web", "ALL", fixture.to_store());
    fixture.publish();
    assert_eq!(fixture.read_path("old/SECRET").await, expect(["", "first", "first"]));

    fixture.remove(former());
    fixture.publish();
    assert_eq!(fixture.read_path("old/SECRET").await, expect([""; 3]));
}

#[tokio::test]
async fn fast_path_declines_what_it_cannot_decide() {
    let mut fixture = Fixture::new();
    fixture.bind("worker/web", "ALL", fixture.to_store());
    fixture.publish();
    assert_eq!(fixture.read_path("default/SECRET").await, expect(["", "first", "first"]));

    // The binding to the deleted secret comes first, but must not hide its successor.
    fixture.edit(fixture.first(), |record| record.deleting = true);
    fixture.secret("SECRET", "workers", "successor");
    fixture.publish();
    assert_eq!(fixture.read_path("default/SECRET").await, expect(["", "successor", ""]));

    fixture.secret("OTHER", "workers", "other");
    fixture.publish();
    assert_eq!(fixture.read_path("default/OTHER").await[2].as_deref(), Some("other"));
    fixture.serving.revoke();
    assert_eq!(fixture.read_path("default/OTHER").await, expect([""; 3]));
}
