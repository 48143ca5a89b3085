//! The test of the panic hook. It needs its own process, which `scripts/test` provides.

use runtime::process::{TABLE_THREADS, install_panic_hook};

#[test]
fn contained_panic_does_not_abort_the_process() {
    let before = std::panic::take_hook();
    install_panic_hook(TABLE_THREADS);

    let thread = std::thread::Builder::new().name("tokio-rt-worker".into());
    let caught = thread.spawn(|| seams::contained(|| panic!("as sled does on a corrupt file")).is_err()).unwrap();
    assert!(caught.join().unwrap());

    std::panic::set_hook(before);
}
