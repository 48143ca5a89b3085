//! The memory of a running process, with all that a core dump would hold.
//!
//! The servers forbid core dumps and debuggers (`runtime::process::harden`), so their memory is read from
//! `/proc/PID/mem`. The kernel shows that file to root, but in a container only with `CAP_SYS_PTRACE`.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    os::unix::fs::FileExt,
    thread,
    time::Duration,
};

use runtime::RealClock;
use seams::Clock;

use super::{Search, Sighting};

/// Says what a test needs when the kernel rejects.
pub const NEEDED: &str = "to read the memory and the environment of a hardened process takes root, and in a container CAP_SYS_PTRACE \
     (docker run --cap-add SYS_PTRACE)";
/// The pause between two searches.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The size of the entry that `/proc/PID/pagemap` has for each page.
const ENTRY_BYTES: u64 = 8;
/// An entry has one of these bits if its page is in memory, or was swapped out.
const HELD: u64 = 1 << 63 | 1 << 62;

/// The memory of one process.
#[derive(Debug)]
pub struct Memory {
    pid: u32,
    file: File,
    pages: File,
}

/// A part of the memory that is searched. It can be read, and it either can be written or belongs to no file.
struct Mapping {
    start: u64,
    end: u64,
    /// The kernel's description of this part.
    line: String,
}

impl Memory {
    /// Opens the memory of a process. If the kernel rejects, the error names the missing capability.
    pub fn of(pid: u32) -> io::Result<Self> {
        let open = |name: &str| {
            File::open(format!("/proc/{pid}/{name}"))
                .map_err(|error| io::Error::new(error.kind(), format!("{error}: {NEEDED}")))
        };
        Ok(Self { pid, file: open("mem")?, pages: open("pagemap")? })
    }

    /// Searches the memory as it is now, without the program's own code and constants. Returns the number of bytes and
    /// all sightings.
    pub fn search(&mut self, search: &Search, name: &str) -> (u64, BTreeSet<Sighting>) {
        let mut bytes = 0;
        let mut found = BTreeSet::new();
        for mapping in self.mappings() {
            // A part that was unmapped meanwhile can be neither read nor dumped, so it is skipped.
            for (start, end) in self.held(&mapping).unwrap_or_default() {
                if self.file.seek(SeekFrom::Start(start)).is_err() {
                    continue;
                }
                let mut part = Part { file: &mut self.file, left: end - start };
                if let Ok((read, sightings)) =
                    search.stream(&format!("the memory of {name} ({})", mapping.line), &mut part)
                {
                    bytes += read;
                    found.extend(sightings);
                }
            }
        }
        (bytes, found)
    }

    /// Returns the parts of a mapping that were ever written. An allocator reserves a gigabyte, but uses only a
    /// twentieth of it.
    fn held(&self, mapping: &Mapping) -> io::Result<Vec<(u64, u64)>> {
        let page_bytes = rustix::param::page_size() as u64;
        let mut entries = vec![
            0;
            usize::try_from((mapping.end - mapping.start) / page_bytes * ENTRY_BYTES)
                .map_err(io::Error::other)?
        ];
        self.pages.read_exact_at(&mut entries, mapping.start / page_bytes * ENTRY_BYTES)?;
        let mut held: Vec<(u64, u64)> = Vec::new();
        let (pages, _) = entries.as_chunks::<{ ENTRY_BYTES as usize }>();
        for (page, entry) in (mapping.start..).step_by(page_bytes as usize).zip(pages) {
            match held.last_mut() {
                _ if u64::from_ne_bytes(*entry) & HELD == 0 => {}
                Some((_, end)) if *end == page => *end += page_bytes,
                _ => held.push((page, page + page_bytes)),
            }
        }
        Ok(held)
    }

    /// Searches again and again until nothing is found. After the time `freed_within`, the process has freed all that
    /// it does not use, so the last sightings are returned.
    pub fn stays(&mut self, search: &Search, name: &str, freed_within: Duration) -> BTreeSet<Sighting> {
        let clock = RealClock::new();
        let end = clock.monotonic() + freed_within;
        loop {
            let (_, found) = self.search(search, name);
            if found.is_empty() || clock.monotonic() > end {
                return found;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn mappings(&self) -> Vec<Mapping> {
        let maps = fs::read_to_string(format!("/proc/{}/maps", self.pid)).unwrap_or_default();
        maps.lines().filter_map(mapping).collect()
    }
}

/// Reads a line such as `7f2e54000000-7f2e54134000 rw-p 00000000 00:00 0 [heap]`. Returns none if this part is not
/// searched.
fn mapping(line: &str) -> Option<Mapping> {
    let mut words = line.split_whitespace();
    let range = words.next()?;
    let rights = words.next()?;
    let inode = words.nth(2)?;
    let kernels = words.next().is_some_and(|name| name.starts_with("[v"));
    if kernels || !rights.starts_with('r') || !rights.contains('w') && inode != "0" {
        return None;
    }
    let (start, end) = range.split_once('-')?;
    let address = |text: &str| u64::from_str_radix(text, 16).ok();
    Some(Mapping {
        start: address(start)?,
        end: address(end)?,
        line: line.split_whitespace().collect::<Vec<_>>().join(" "),
    })
}

/// The next `left` bytes of a file.
struct Part<'a> {
    file: &'a mut File,
    left: u64,
}

impl Read for Part<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let most = into.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        let read = self.file.read(&mut into[..most])?;
        self.left -= read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Needle, *};

    #[test]
    fn mapping_of_code_and_of_the_kernel_is_left_out() {
        let of = |line| mapping(line).map(|mapping| (mapping.start, mapping.end));
        assert_eq!(of("7f2e54000000-7f2e54134000 rw-p 00000000 00:00 0 "), Some((0x7f2e_5400_0000, 0x7f2e_5413_4000)));
        assert_eq!(of("1000-2000 rw-p 00000000 00:00 0 [heap]"), Some((0x1000, 0x2000)));
        assert_eq!(of("1000-2000 r--p 00000000 00:00 0 "), Some((0x1000, 0x2000)));
        assert_eq!(of("1000-2000 rw-p 00000000 08:01 77 /usr/bin/program"), Some((0x1000, 0x2000)));
        assert_eq!(of("1000-2000 r-xp 00000000 08:01 77 /usr/bin/program"), None);
        assert_eq!(of("1000-2000 ---p 00000000 00:00 0 "), None);
        assert_eq!(of("1000-2000 r-xp 00000000 00:00 0 [vdso]"), None);
    }

    #[test]
    fn memory_of_this_process_holds_what_it_holds() {
        let value = super::super::letters(40);
        let search = Search::new(&[&Needle::of("value", value.as_bytes())]);
        let (bytes, found) = Memory::of(std::process::id()).unwrap().search(&search, "this process");
        assert!(bytes > 1 << 16, "{bytes}");
        assert!(found.iter().any(|sighting| sighting.form == "raw" && sighting.place.contains(&value)), "{found:?}");
    }
}
