//! Tests of signal handlers and the panic hook. Each needs its own process, which `scripts/test` provides.

use runtime::process::{Hangup, TABLE_THREADS, cancelled_by_signals, install_panic_hook};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

#[tokio::test]
async fn sigterm_cancels_the_shutdown_token() {
    let token = cancelled_by_signals(Hangup::Ignored).unwrap();
    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM).unwrap();
    token.cancelled().await;
}

#[tokio::test]
async fn unsupported_signals_do_not_stop_a_server() {
    let token = cancelled_by_signals(Hangup::Ignored).unwrap();
    let mut hangups = signal(SignalKind::hangup()).unwrap();
    for ignored in [Signal::USR1, Signal::USR2, Signal::ALARM, Signal::PROF, Signal::IO, Signal::PIPE, Signal::HUP] {
        rustix::process::kill_process(rustix::process::getpid(), ignored).unwrap();
    }
    hangups.recv().await;
    assert!(!token.is_cancelled());

    let token = cancelled_by_signals(Hangup::Ends).unwrap();
    rustix::process::kill_process(rustix::process::getpid(), Signal::HUP).unwrap();
    token.cancelled().await;
}

#[test]
fn contained_panic_does_not_abort_the_process() {
    let before = std::panic::take_hook();
    install_panic_hook(TABLE_THREADS);

    let thread = std::thread::Builder::new().name("tokio-rt-worker".into());
    let caught = thread.spawn(|| seams::contained(|| panic!("as sled does on a corrupt file")).is_err()).unwrap();
    assert!(caught.join().unwrap());

    std::panic::set_hook(before);
}
