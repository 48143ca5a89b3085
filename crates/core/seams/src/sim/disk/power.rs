//! Decides what is left on the disk after a power loss.
//!
//! The contract is that of [`Disk`](crate::Disk): everything that was synced is still there. A disk may keep any part
//! of the rest. A simple disk keeps writes in their order, and tears the last one. A file system with a cache writes
//! pages back in its own order. So a later write may survive without an earlier one, or the end of a write without its
//! beginning. A missing page has its old bytes, or zeros where the write would have changed them.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
};

use super::{Content, File, Inner, SimDisk, Unsynced, lock};
use crate::{Entropy, sim::SimEntropy};

/// The part of the unsynced writes that a file loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// All writes after a random point are lost. The write at that point can be partly kept.
    Suffix,
    /// A random subset of the writes is lost. No write is partly kept.
    Writes,
    /// A random subset of the written pages is lost. The value is the page size.
    Pages(usize),
}

/// Counts the unusual outcomes of a simulated crash, so that tests can check that they occur.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Survived {
    /// Files that lost an unsynced write, or a page of one, but kept a later one.
    pub holes: u64,
    /// Directory operations that survived without a sync.
    pub names: u64,
}

/// Seeds the disk's private random stream, which is separate from the caller's.
const PRIVATE_SEED: u64 = 0x0005_10e5_0f5e_c70c;

impl SimDisk {
    /// Simulates a power loss. Each file loses unsynced writes according to a random [`Loss`]. Of the unsynced
    /// directory operations, either none, a prefix or an arbitrary subset survives. Do not use handles opened before
    /// the crash.
    ///
    /// Out-of-order losses use a separate random stream, so every kind of loss draws exactly as many numbers from
    /// `entropy` as [`Loss::Suffix`] does.
    pub fn crash(&self, entropy: &dyn Entropy) -> Survived {
        self.power_off(entropy, None)
    }

    /// Like [`SimDisk::crash`], but every file suffers the same [`Loss`], and no unsynced directory operation survives.
    pub fn crash_losing(&self, entropy: &dyn Entropy, loss: Loss) -> Survived {
        self.power_off(entropy, Some(loss))
    }

    fn power_off(&self, entropy: &dyn Entropy, forced_loss: Option<Loss>) -> Survived {
        let mut inner = lock(&self.0);
        let mut survived = Survived::default();

        let mut seed = PRIVATE_SEED;
        for content in inner.durable.values() {
            let mut file = lock(content);
            let number = entropy.number();
            seed = seed.rotate_left(7) ^ number;
            survived.holes += u64::from(file.lose_unsynced(number, entropy, forced_loss));
        }

        let rng = SimEntropy::new(seed);
        if forced_loss.is_none() {
            survived.names = inner.keep_some_dir_changes(&rng);
        }

        // Some files exist only because their unsynced directory entry survived the crash. They lose unsynced writes
        // too.
        for content in inner.durable.values() {
            let mut file = lock(content);
            if !file.unsynced.is_empty() {
                survived.holes += u64::from(file.lose_unsynced(rng.number(), &rng, forced_loss));
            }
        }

        // Copy each file's content, so that late writes through the crashed process's handles cannot change it.
        let fresh = |content: &Content| Arc::new(Mutex::new(lock(content).clone()));
        inner.current = inner.durable.iter().map(|(path, content)| (path.clone(), fresh(content))).collect();
        inner.durable = inner.current.clone();
        inner.dir_changes.clear();
        survived
    }
}

impl Inner {
    /// Makes some unsynced directory operations durable, and returns how many.
    fn keep_some_dir_changes(&mut self, rng: &SimEntropy) -> u64 {
        let dir_changes = std::mem::take(&mut self.dir_changes);
        let mode = rng.number() % 3;
        let prefix_len = rng.number() as usize % (dir_changes.len() + 1);

        let mut lost: Vec<PathBuf> = Vec::new();
        let mut kept = 0;
        for (at, change) in dir_changes.into_iter().enumerate() {
            let survives = match mode {
                0 => false,
                1 => at < prefix_len,
                // Keep a random subset. An operation cannot survive if an earlier one on the same path, or on a
                // directory above it, was lost.
                _ => {
                    rng.number().is_multiple_of(2)
                        && !change.paths.iter().any(|path| lost.iter().any(|gone| path.starts_with(gone)))
                }
            };
            if survives {
                change.apply_to(&mut self.durable);
                kept += 1;
            } else {
                lost.extend(change.paths);
            }
        }
        kept
    }
}

impl File {
    /// Discards some of the file's unsynced writes. Returns true if a write survived after an earlier one was lost.
    /// `number` selects the kind of loss, and must be the first random number drawn for this file.
    fn lose_unsynced(&mut self, number: u64, entropy: &dyn Entropy, forced_loss: Option<Loss>) -> bool {
        let unsynced = std::mem::take(&mut self.unsynced);
        self.abandoned = 0;
        let mut after = std::mem::take(&mut self.durable);

        let kept = number as usize % (unsynced.len() + 1);
        // Draw this number even if it is not used, so that the caller's random stream is the same for every kind of
        // loss.
        let torn = match unsynced.get(kept) {
            Some(Unsynced::Write(_, bytes)) => entropy.number() as usize % (bytes.len() + 1),
            _ => 0,
        };

        let rng = SimEntropy::new(number ^ PRIVATE_SEED);
        let drawn = match rng.number() % 6 {
            0 | 1 => Loss::Suffix,
            2 => Loss::Writes,
            3 | 4 => Loss::Pages(512),
            _ => Loss::Pages(4096),
        };

        let hole = match forced_loss.unwrap_or(drawn) {
            Loss::Suffix => {
                for change in &unsynced[..kept] {
                    Self::apply(&mut after, change);
                }
                if let Some(Unsynced::Write(offset, bytes)) = unsynced.get(kept)
                    && torn > 0
                {
                    Self::apply(&mut after, &Unsynced::Write(*offset, bytes[..torn].to_vec()));
                }
                false
            }
            Loss::Writes => apply_random_subset(&mut after, unsynced, &rng),
            Loss::Pages(bytes) => apply_random_subset(
                &mut after,
                unsynced.into_iter().flat_map(|change| split_into_pages(change, bytes)),
                &rng,
            ),
        };

        self.current = after.clone();
        self.durable = after;
        hole
    }
}

/// Returns true if a change survived after an earlier one was lost.
fn apply_random_subset(content: &mut Vec<u8>, changes: impl IntoIterator<Item = Unsynced>, rng: &SimEntropy) -> bool {
    let kept_of_8 = [1, 4, 7][rng.number() as usize % 3];
    let zeros = rng.number().is_multiple_of(4);

    let mut lost = false;
    let mut hole = false;
    for change in changes {
        if rng.number() % 8 < kept_of_8 {
            File::apply(content, &change);
            hole |= lost;
            continue;
        }

        lost = true;
        if let Unsynced::Write(offset, bytes) = change
            && zeros
        {
            // A byte that was rewritten with the same value keeps that value, however much of the write is lost.
            let old = content.iter().skip(offset as usize).map(Some).chain(std::iter::repeat(None));
            let left = bytes.iter().zip(old).map(|(new, old)| if old == Some(new) { *new } else { 0 }).collect();
            File::apply(content, &Unsynced::Write(offset, left));
        }
    }
    hole
}

/// Splits a write into one for each page that it touches.
fn split_into_pages(change: Unsynced, page: usize) -> Vec<Unsynced> {
    let Unsynced::Write(offset, bytes) = change else { return vec![change] };

    let mut pieces = Vec::new();
    let mut rest = &bytes[..];
    let mut at = offset;
    while !rest.is_empty() {
        let (piece, tail) = rest.split_at(rest.len().min(page - at as usize % page));
        pieces.push(Unsynced::Write(at, piece.to_vec()));
        rest = tail;
        at += piece.len() as u64;
    }
    pieces
}
