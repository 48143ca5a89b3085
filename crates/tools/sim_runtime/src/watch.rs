//! A watch channel that wakes receivers in the order in which they began to wait.
//!
//! Tokio's watch channel spreads its waiters randomly over several lists. Here it only stores the value and tracks what
//! each receiver has seen. Receivers wait on a single [`Notify`] instead.

use std::sync::Arc;

use futures::FutureExt;
use openraft::{
    OptionalSend, OptionalSync,
    async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender},
};
use tokio::sync::{Notify, watch};

pub struct SimWatch;

impl Watch for SimWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = watch::Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(initial: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender { inner: watch::Sender::new(initial), waiters: Arc::default() };
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

pub struct Sender<T> {
    inner: watch::Sender<T>,
    waiters: Arc<Notify>,
}

impl<T: OptionalSend + OptionalSync> WatchSender<SimWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.inner.send(value).map_err(|error| SendError(error.0))?;
        self.waiters.notify_waiters();
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let is_modified = self.inner.send_if_modified(modify);
        if is_modified {
            self.waiters.notify_waiters();
        }
        is_modified
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.inner.borrow()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver { inner: self.inner.subscribe(), waiters: self.waiters.clone() }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), waiters: self.waiters.clone() }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        // Wake the receivers, so that they notice that the channel is closed. It closes only after this function
        // returns, but the runtime has one thread, so no receiver runs before then.
        if self.inner.sender_count() == 1 {
            self.waiters.notify_waiters();
        }
    }
}

pub struct Receiver<T> {
    inner: watch::Receiver<T>,
    waiters: Arc<Notify>,
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<SimWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            if let Some(result) = self.inner.changed().now_or_never() {
                return result.map_err(|_| RecvError(()));
            }

            self.waiters.notified().await;
        }
    }

    fn borrow_watched(&self) -> watch::Ref<'_, T> {
        self.inner.borrow()
    }

    fn borrow_and_update(&mut self) -> watch::Ref<'_, T> {
        self.inner.borrow_and_update()
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), waiters: self.waiters.clone() }
    }
}
