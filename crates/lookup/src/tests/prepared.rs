use std::time::Duration;

use futures::FutureExt;
use tokio_util::sync::CancellationToken;

use crate::world::*;

impl World {
    fn is_prepared(&self) -> bool {
        let view = self.serving.view();
        self.serving.prepared().find(&self.serving, view.as_ref().unwrap(), &certified("worker/web"), (&wanted("API_KEY")).into()).is_some()
    }
}

#[test]
fn lookup_is_prepared_once_and_anew_after_a_change_behind_it() {
    let mut world = World::new();
    assert!(!world.is_prepared());
    world.get().unwrap();
    assert!(world.is_prepared());
    world.consumer("worker/other");
    world.publish();
    assert!(world.is_prepared(), "that has nothing to do with it");
    world.set(world.first(), "second");
    world.publish();
    assert!(!world.is_prepared());
    assert_eq!(world.get(), Ok(("second".to_owned(), 2)));
    assert!(world.is_prepared());
    world.serving.keys().lock();
    assert!(!world.is_prepared(), "its key is gone");
}

#[test]
fn prepared_lookup_that_is_useless_is_wiped_within_half_a_minute_and_all_are_when_the_node_is_revoked() {
    let mut world = World::new();
    world.get().unwrap();
    world.unbind("worker/web", "API_KEY");
    world.publish();
    assert_eq!(world.serving.prepared().len(), 1);
    // No checkpoint arrives, as on an edge that is cut off.
    let mut wiping = Box::pin(world.serving.clone().wipe_useless_keys(CancellationToken::new()));
    for _ in 0..300 {
        assert!(wiping.as_mut().now_or_never().is_none());
        world.advance(Duration::from_millis(100));
    }
    assert_eq!(world.serving.prepared().len(), 0);

    let world = World::new();
    world.get().unwrap();
    world.serving.revoke();
    assert_eq!(world.serving.prepared().len(), 0);
}
