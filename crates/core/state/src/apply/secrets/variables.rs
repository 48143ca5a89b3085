//! A plain variable is stored and served like a secret, but anyone who may see its metadata may also read its value.
//!
//! **Invariants**
//! 1. Only the command that creates a secret can declare it plain, and it stays plain as long as any of its values
//!    exists.
//! 2. Every later value must be declared plain too. Otherwise an attacker could recreate a secret as a variable, and
//!    read the next secret value that a pipeline writes to that name.

use types::{SecretId, SecretName};

use crate::{
    Modifier, NewSecret, Reason, State, TypedKey,
    apply::{Verdict, View, reject},
    key,
};

pub(super) fn is_declared_plain(view: &View<'_>, name: &SecretName) -> bool {
    view.modifiers.iter().any(|modifier| matches!(modifier, Modifier::Plain(names) if names.contains(name)))
}

pub(crate) fn mark_if_declared(view: &mut View<'_>, new: &NewSecret) {
    if is_declared_plain(view, &new.name) {
        view.put(key::Plain { secret: new.id }, &());
    }
}

pub(crate) fn check_declaration(view: &View<'_>, secret: SecretId, name: &SecretName) -> Verdict<()> {
    match (view.has(key::Plain { secret }), is_declared_plain(view, name)) {
        (true, false) => reject(Reason::VariableNeedsPlain { secret: name.clone() }),
        (false, true) => reject(Reason::SecretNotPlain { secret: name.clone() }),
        _ => Ok(()),
    }
}

impl State {
    pub fn is_plain(&self, secret: SecretId) -> bool {
        self.stored(&TypedKey::Plain { secret }.encode()).is_some()
    }
}
