//! Catches panics in untrusted code, in cooperation with the process's panic hook.
//!
//! A panic normally aborts the process, because it means that an invariant is broken. The exception is untrusted code
//! whose caller rebuilds everything that the code touched. The panic hook runs on the same thread before the panic is
//! caught, so [`contained`] marks the thread before making the call.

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
    // Thread-locals are unavailable while a thread exits, and nothing is contained then.
    DEPTH.try_with(|depth| depth.get() > 0).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contained_flag_is_set_only_during_the_call() {
        assert!(!is_contained());
        assert!(contained(|| contained(is_contained).is_ok_and(|inside| inside) && is_contained()).unwrap());
        assert!(contained(|| panic!("caught")).is_err());
        assert!(!is_contained());
    }
}
