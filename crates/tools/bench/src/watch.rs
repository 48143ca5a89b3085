//! Measures what one change costs a watch on few names, and one on many.
//!
//! Both watches run inside the same edge, and their stores change in turns. The clock starts once the edge has the
//! change, and stops when the update is ready to be sent. So it covers the watch's own work, without the write's.

use std::sync::Arc;

use anyhow::{Result, ensure};
use lookup::{Authenticator, Lookup, ProvenPeer, WatchAll};
use runtime::RealClock;
use seams::Clock;
use wire::parse::FreshnessTarget;

use crate::{
    records::Records,
    report::{Latencies, Measurement},
};

const FEW_NAMES: u32 = 100;
const MANY_NAMES: u32 = 10_000;

pub(crate) struct Watches {
    few: WatchedStore,
    many: WatchedStore,
}

impl Watches {
    /// Neither watch gets more than `names_max` names.
    pub(crate) async fn open(lookup: &Arc<Lookup>, records: &Records, names_max: u32) -> Result<Self> {
        Ok(Self {
            few: WatchedStore::open(lookup, records, "few", FEW_NAMES.min(names_max)).await?,
            many: WatchedStore::open(lookup, records, "many", MANY_NAMES.min(names_max)).await?,
        })
    }

    pub(crate) async fn measure(&mut self, clock: RealClock) -> Result<[Measurement; 2]> {
        let mut few = Latencies::new()?;
        let mut many = Latencies::new()?;
        let stride = self.many.names / self.few.names;
        for number in 0..self.few.names {
            self.few.time_change(number, clock, &mut few).await?;
            self.many.time_change(number * stride, clock, &mut many).await?;
        }

        let few = self.few.summarise(&few);
        let many = self.many.summarise(&many);
        let ratio = many.p50_us / few.p50_us;
        Ok([few, many.with_figure("ratio of p50", ratio)])
    }
}

struct WatchedStore {
    records: Records,
    names: u32,
    watch: WatchAll,
}

impl WatchedStore {
    async fn open(lookup: &Arc<Lookup>, records: &Records, store: &'static str, names: u32) -> Result<Self> {
        let (records, token) = records.add_bound_store(store, names).await?;
        records.wait_live(records.set(0).await?).await?;

        let caller = Authenticator::default().verify_caller(&ProvenPeer::default(), Some(&token), None)?;
        let consumer = lookup.identify_reader(&caller, FreshnessTarget::default())?;
        let mut watch = WatchAll::new(lookup.clone(), caller, consumer, FreshnessTarget::default(), None);
        while !watch.next().await?.complete {}

        ensure!(watch.count_names() == names as usize, "the watch lacks some names");
        Ok(Self { records, names, watch })
    }

    async fn time_change(&mut self, number: u32, clock: RealClock, latencies: &mut Latencies) -> Result<()> {
        self.records.wait_live(self.records.set(number).await?).await?;

        let began = clock.monotonic();
        let update = self.watch.next().await?;
        latencies.record(clock.monotonic() - began);

        ensure!(update.complete && update.changed.len() == 1, "the update is not the change that was written");
        Ok(())
    }

    fn summarise(&self, latencies: &Latencies) -> Measurement {
        Measurement::new(format!("one change for a watch on {} names", self.names), 1, latencies, None)
    }
}
