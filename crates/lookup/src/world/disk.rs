//! Stands in for an edge's table of large values, and notes which threads read from it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    thread::{self, ThreadId},
};

use bytes::Bytes;
use state::{LargeValue, LargeValues, Unreadable};
use types::Hash;

use super::World;

/// This disk takes values of more than 200 bytes.
#[derive(Default)]
pub struct Disk(pub Mutex<DiskInner>);

#[derive(Default)]
pub struct DiskInner {
    pub values: BTreeMap<Hash, Bytes>,
    pub readers: Vec<ThreadId>,
    pub corrupt: usize,
}

impl LargeValues for Disk {
    fn bound(&self) -> usize {
        200
    }

    fn keep(self: Arc<Self>, leaf: Hash, bytes: Bytes) -> Arc<LargeValue> {
        let len = bytes.len() as u32;
        self.0.lock().unwrap().values.insert(leaf, bytes);
        LargeValue::new(self, leaf, len)
    }

    fn read(&self, leaf: &Hash) -> Result<Bytes, Unreadable> {
        let mut inner = self.0.lock().unwrap();
        inner.readers.push(thread::current().id());
        inner.values.get(leaf).cloned().ok_or_else(|| Unreadable { detail: "gone".to_owned() })
    }

    fn corrupt(&self, _leaf: &Hash) {
        self.0.lock().unwrap().corrupt += 1;
    }

    fn released(&self, _leaf: &Hash) {}
}

impl Disk {
    pub fn readers(&self) -> Vec<ThreadId> {
        std::mem::take(&mut self.0.lock().unwrap().readers)
    }

    pub fn change(&self, change: impl FnOnce(&mut BTreeMap<Hash, Bytes>)) {
        change(&mut self.0.lock().unwrap().values);
    }
}

/// Binds a large secret as `LARGE` for `worker/web`, which also has the small `API_KEY`.
pub fn on_disk(world: &mut World) -> (Arc<Disk>, String) {
    let disk = Arc::new(Disk::default());
    world.backend = Some(disk.clone());
    let value = "large ".repeat(10_000);
    let secret = world.secret("CERTIFICATE", "workers", &value);
    world.bind("worker/web", "LARGE", world.to_secret(secret));
    world.publish();
    (disk, value)
}
