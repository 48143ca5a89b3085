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

use super::{Content, File, Inner, SimDisk, Unsynced, lock, point};
use crate::{Entropy, sim::SimEntropy};

/// The part of the unsynced writes that a file loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The last writes. The first one that is lost may be torn at some byte.
    Suffix,
    /// Any of the writes, each as a whole.
    Writes,
    /// Any pages of this size, from any of the writes.
    Pages(usize),
}

/// Counts what survived a crash, but would not have survived on a disk that keeps writes in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Survived {
    /// Files that lost an unsynced write, or a page of one, but kept a later one.
    pub holes: u64,
    /// Changes of names that survived although their directory was not synced.
    pub names: u64,
}

/// The start value of the simulation's own random stream. It keeps that stream separate from the caller's.
const OWN: u64 = 0x0005_10e5_0f5e_c70c;

impl SimDisk {
    /// Simulates a power loss. Each file loses unsynced writes by one of the kinds of [`Loss`]. Unsynced changes of
    /// names are all lost, or some of them survive: the first ones, or any. Do not use handles that were opened before.
    ///
    /// Losses that a simple disk would not have are drawn from a separate random stream. So this draws exactly as many
    /// numbers from `entropy` as a [`Loss::Suffix`] does.
    pub fn crash(&self, entropy: &dyn Entropy) -> Survived {
        self.power_off(entropy, None)
    }

    /// Like [`SimDisk::crash`], but each file loses writes by the same rule, and no unsynced change of names survives.
    pub fn crash_losing(&self, entropy: &dyn Entropy, loss: Loss) -> Survived {
        self.power_off(entropy, Some(loss))
    }

    fn power_off(&self, entropy: &dyn Entropy, always: Option<Loss>) -> Survived {
        let mut inner = lock(&self.0);
        let mut survived = Survived::default();
        let mut drawn = OWN;
        for content in inner.durable.values() {
            let mut file = lock(content);
            let number = entropy.number();
            drawn = drawn.rotate_left(7) ^ number;
            survived.holes += u64::from(file.lose(number, entropy, always));
        }
        let own = SimEntropy::new(drawn);
        if always.is_none() {
            survived.names = inner.keep_names(&own);
        }
        // These files had no durable name before the one that survived now.
        for content in inner.durable.values() {
            let mut file = lock(content);
            if !file.unsynced.is_empty() {
                survived.holes += u64::from(file.lose(own.number(), &own, always));
            }
        }
        // Old handles keep the old content. With a fresh copy, late writes of a dead process do no harm.
        let fresh = |content: &Content| Arc::new(Mutex::new(lock(content).clone()));
        inner.now = inner.durable.iter().map(|(path, content)| (path.clone(), fresh(content))).collect();
        inner.durable = inner.now.clone();
        inner.renamed.clear();
        survived
    }
}

impl Inner {
    /// Makes some of the unsynced changes of names durable, and returns their number.
    fn keep_names(&mut self, own: &SimEntropy) -> u64 {
        let renamed = std::mem::take(&mut self.renamed);
        let manner = own.number() % 3;
        let first = own.number() as usize % (renamed.len() + 1);
        let mut lost: Vec<PathBuf> = Vec::new();
        let mut kept = 0;
        for (at, change) in renamed.into_iter().enumerate() {
            let stays = match manner {
                0 => false,
                1 => at < first,
                // A change depends on earlier changes to the same name, or to a directory above it.
                _ => {
                    own.number().is_multiple_of(2)
                        && !change.what.iter().any(|path| lost.iter().any(|gone| path.starts_with(gone)))
                }
            };
            if stays {
                change.names.iter().for_each(|name| point(&mut self.durable, name));
                kept += 1;
            } else {
                lost.extend(change.what);
            }
        }
        kept
    }
}

impl File {
    /// Reduces the file to the content that survives. Returns true if that has a hole. `number` decides how, and must
    /// be the first number drawn for this file.
    fn lose(&mut self, number: u64, entropy: &dyn Entropy, always: Option<Loss>) -> bool {
        let unsynced = std::mem::take(&mut self.unsynced);
        self.given_up = 0;
        let mut after = std::mem::take(&mut self.durable);
        let kept = number as usize % (unsynced.len() + 1);
        // Draw this number even if it is not used, so that the caller's stream stays the same.
        let torn = match unsynced.get(kept) {
            Some(Unsynced::Write(_, bytes)) => entropy.number() as usize % (bytes.len() + 1),
            _ => 0,
        };
        let own = SimEntropy::new(number ^ OWN);
        let drawn = match own.number() % 6 {
            0 | 1 => Loss::Suffix,
            2 => Loss::Writes,
            3 | 4 => Loss::Pages(512),
            _ => Loss::Pages(4096),
        };
        let hole = match always.unwrap_or(drawn) {
            Loss::Suffix => {
                unsynced[..kept].iter().for_each(|change| Self::apply(&mut after, change));
                if let Some(Unsynced::Write(offset, bytes)) = unsynced.get(kept)
                    && torn > 0
                {
                    Self::apply(&mut after, &Unsynced::Write(*offset, bytes[..torn].to_vec()));
                }
                false
            }
            Loss::Writes => scatter(&mut after, unsynced, &own),
            Loss::Pages(bytes) => {
                scatter(&mut after, unsynced.into_iter().flat_map(|change| pages(change, bytes)), &own)
            }
        };
        self.now = after.clone();
        self.durable = after;
        hole
    }
}

/// Keeps some of the changes. Returns true if one survived after another that was lost.
fn scatter(content: &mut Vec<u8>, changes: impl IntoIterator<Item = Unsynced>, own: &SimEntropy) -> bool {
    let kept_of_8 = [1, 4, 7][own.number() as usize % 3];
    let zeros = own.number().is_multiple_of(4);
    let mut lost = false;
    let mut hole = false;
    for change in changes {
        if own.number() % 8 < kept_of_8 {
            File::apply(content, &change);
            hole |= lost;
            continue;
        }
        lost = true;
        if let Unsynced::Write(offset, bytes) = change
            && zeros
        {
            // A byte that was only written again has the same value before and after, so no state in between has
            // another.
            let old = content.iter().skip(offset as usize).map(Some).chain(std::iter::repeat(None));
            let left = bytes.iter().zip(old).map(|(new, old)| if old == Some(new) { *new } else { 0 }).collect();
            File::apply(content, &Unsynced::Write(offset, left));
        }
    }
    hole
}

/// Splits a write into one for each page that it touches.
fn pages(change: Unsynced, page: usize) -> Vec<Unsynced> {
    let Unsynced::Write(offset, bytes) = change else { return vec![change] };
    let mut pieces = Vec::new();
    let mut rest = &bytes[..];
    let mut at = offset;
    while !rest.is_empty() {
        let (piece, behind) = rest.split_at(rest.len().min(page - at as usize % page));
        pieces.push(Unsynced::Write(at, piece.to_vec()));
        (rest, at) = (behind, at + piece.len() as u64);
    }
    pieces
}
