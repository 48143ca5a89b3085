//! Records when an app's bindings or allowed names last changed, so that a rollback does not take an older write for the
//! newest change. Since feature level 12.

use std::collections::BTreeSet;

use crate::{
    Feature, Keyspace, TypedKey,
    apply::{Halt, View},
    key,
};

pub(crate) fn record(view: &mut View<'_>) -> Result<(), Halt> {
    let mut consumers = BTreeSet::new();
    for key in view.list_changed_keys(&[Keyspace::Binding, Keyspace::App]) {
        match key.decode() {
            Ok(TypedKey::Binding { consumer, .. }) => _ = consumers.insert(consumer),
            Ok(TypedKey::App { consumer }) => {
                let after = view.read(key::App { consumer: consumer.clone() })?.map(|app| app.allowed);
                if view.state.app(&consumer)?.map(|app| app.allowed) != after {
                    consumers.insert(consumer);
                }
            }
            _ => {}
        }
    }

    for consumer in consumers {
        let at = key::App { consumer: consumer.clone() };
        if let Some(mut app) = view.read(at.clone())?
            && view.state.app(&consumer)?.is_some()
            && view.supports(Feature::AppRewiring)?
        {
            app.extras.rewired = Some(view.next_position()?);
            view.put(at, &app);
        }
    }
    Ok(())
}
