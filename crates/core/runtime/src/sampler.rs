//! Takes measurements that may hang, such as the free space of an NFS mount, without holding up the task that reports
//! them.

use std::time::Duration;

use tokio::task::{JoinHandle, spawn_blocking};

const TIMEOUT: Duration = Duration::from_millis(400);

/// Runs at most one measurement at a time, so a hung disk ties up only one thread.
#[derive(Default)]
pub struct Sampler<T> {
    last: T,
    running: Option<JoinHandle<T>>,
}

impl<T: Clone + Send + 'static> Sampler<T> {
    /// Runs `measure` and returns its result. If it times out, returns the result of the previous measurement.
    pub async fn sample(&mut self, measure: impl FnOnce() -> T + Send + 'static) -> T {
        let mut running = self.running.take().unwrap_or_else(|| spawn_blocking(measure));
        match tokio::time::timeout(TIMEOUT, &mut running).await {
            Ok(Ok(value)) => self.last = value,
            // The runtime is shutting down.
            Ok(Err(_)) => {}
            Err(_) => self.running = Some(running),
        }
        self.last.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sampler_returns_last_result_while_a_measurement_hangs() {
        let (release, released) = std::sync::mpsc::sync_channel(1);
        let mut sampler = Sampler { last: 1, running: None };

        assert_eq!(sampler.sample(move || released.recv().unwrap()).await, 1);
        release.send(2).unwrap();
        while sampler.sample(|| 3).await == 1 {}
        assert_eq!(sampler.last, 2);
    }
}
