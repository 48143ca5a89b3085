//! Catches panics of code that we do not trust, and lets the process's panic hook know about it.
//!
//! Normally a panic ends the process, because it shows that an invariant is broken. The one exception is untrusted code
//! whose caller rebuilds everything that the code touched. A panic hook runs before the panic is caught, on the same
//! thread. So [`contained`] marks the thread before it makes the call.

use std::{
    cell::Cell,
    panic::{AssertUnwindSafe, catch_unwind},
    thread,
};

thread_local! {
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// Runs `call` and catches its panic. After a panic, discard everything that the call touched.
///
/// # Errors
/// The payload of the panic. Do not log it, because it may quote the data that the call worked on.
pub fn contained<T>(call: impl FnOnce() -> T) -> thread::Result<T> {
    DEPTH.with(|depth| depth.set(depth.get().saturating_add(1)));
    let outcome = catch_unwind(AssertUnwindSafe(call));
    DEPTH.with(|depth| depth.set(depth.get().saturating_sub(1)));
    outcome
}

/// True if [`contained`] would catch a panic on this thread now.
pub fn is_contained() -> bool {
    // When a thread ends, its thread-local variables are gone. Nothing is caught then.
    DEPTH.try_with(|depth| depth.get() > 0).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contained_is_known_inside_only_and_after_a_panic_not_any_more() {
        assert!(!is_contained());
        assert!(contained(|| contained(is_contained).is_ok_and(|inside| inside) && is_contained()).unwrap());
        assert!(contained(|| panic!("caught")).is_err());
        assert!(!is_contained());
    }
}
