//! Searches the memory of a running process, including everything that a core dump would contain.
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

use super::{Leak, Search};

/// The hint printed when the kernel denies access.
pub const PRIVILEGES_HINT: &str = "reading the memory and environment of a hardened process requires root, and in a \
    container CAP_SYS_PTRACE (docker run --cap-add SYS_PTRACE)";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Size of one page's entry in `/proc/PID/pagemap`.
const ENTRY_BYTES: u64 = 8;
/// Flag bits of a pagemap entry.
const PRESENT_OR_SWAPPED: u64 = 1 << 63 | 1 << 62;

/// The memory of one process.
#[derive(Debug)]
pub struct Memory {
    pid: u32,
    file: File,
    pages: File,
}

/// A memory region to search: readable, and either writable or anonymous.
struct Mapping {
    start: u64,
    end: u64,
    /// The region's line in `/proc/PID/maps`.
    line: String,
}

impl Memory {
    /// Opens the memory of a process. If access is denied, the error names the missing capability.
    pub fn of(pid: u32) -> io::Result<Self> {
        let open = |name: &str| {
            File::open(format!("/proc/{pid}/{name}"))
                .map_err(|error| io::Error::new(error.kind(), format!("{error}: {PRIVILEGES_HINT}")))
        };
        Ok(Self { pid, file: open("mem")?, pages: open("pagemap")? })
    }

    /// Searches the memory once, except for code and constants. Returns the byte count and all matches.
    pub fn search(&mut self, search: &Search, name: &str) -> (u64, BTreeSet<Leak>) {
        let mut bytes = 0;
        let mut found = BTreeSet::new();

        for mapping in self.mappings() {
            // Skip regions that were unmapped concurrently. A core dump would not contain them either.
            for (start, end) in self.used_ranges(&mapping).unwrap_or_default() {
                if self.file.seek(SeekFrom::Start(start)).is_err() {
                    continue;
                }

                let mut part = RegionReader { file: &mut self.file, left: end - start };
                if let Ok((read, leaks)) = search.stream(&format!("the memory of {name} ({})", mapping.line), &mut part)
                {
                    bytes += read;
                    found.extend(leaks);
                }
            }
        }

        (bytes, found)
    }

    /// Returns the address ranges of `mapping` that were ever written. Searching only these is much faster, because the
    /// allocator reserves a gigabyte but uses about 5% of it.
    fn used_ranges(&self, mapping: &Mapping) -> io::Result<Vec<(u64, u64)>> {
        let page_bytes = rustix::param::page_size() as u64;
        let page_count = (mapping.end - mapping.start) / page_bytes;
        let mut entries = vec![0; usize::try_from(page_count * ENTRY_BYTES).map_err(io::Error::other)?];
        self.pages.read_exact_at(&mut entries, mapping.start / page_bytes * ENTRY_BYTES)?;

        // Merge adjacent pages into ranges.
        let mut ranges: Vec<(u64, u64)> = Vec::new();
        let (pages, _) = entries.as_chunks::<{ ENTRY_BYTES as usize }>();
        for (page, entry) in (mapping.start..).step_by(page_bytes as usize).zip(pages) {
            if u64::from_ne_bytes(*entry) & PRESENT_OR_SWAPPED == 0 {
                continue;
            }
            match ranges.last_mut() {
                Some((_, end)) if *end == page => *end += page_bytes,
                _ => ranges.push((page, page + page_bytes)),
            }
        }
        Ok(ranges)
    }

    /// Repeats the search until it finds nothing. Returns the matches that remain after `free_timeout`, by which time
    /// the process has freed its unused buffers.
    pub fn search_until_freed(&mut self, search: &Search, name: &str, free_timeout: Duration) -> BTreeSet<Leak> {
        let clock = RealClock::new();
        let deadline = clock.monotonic() + free_timeout;

        loop {
            let (_, found) = self.search(search, name);
            if found.is_empty() || clock.monotonic() > deadline {
                return found;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn mappings(&self) -> Vec<Mapping> {
        let maps = fs::read_to_string(format!("/proc/{}/maps", self.pid)).unwrap_or_default();
        maps.lines().filter_map(parse_mapping).collect()
    }
}

/// Parses a line such as `7f2e54000000-7f2e54134000 rw-p 00000000 00:00 0 [heap]`. Returns `None` for regions to skip.
fn parse_mapping(line: &str) -> Option<Mapping> {
    let mut words = line.split_whitespace();
    let range = words.next()?;
    let permissions = words.next()?;
    let inode = words.nth(2)?;

    let is_kernel = words.next().is_some_and(|name| name.starts_with("[v"));
    if is_kernel || !permissions.starts_with('r') || !permissions.contains('w') && inode != "0" {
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
struct RegionReader<'a> {
    file: &'a mut File,
    left: u64,
}

impl Read for RegionReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let limit = into.len().min(usize::try_from(self.left).unwrap_or(usize::MAX));
        let read = self.file.read(&mut into[..limit])?;
        self.left -= read as u64;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Needle, *};

    #[test]
    fn code_and_kernel_mappings_are_skipped() {
        let range = |line| parse_mapping(line).map(|mapping| (mapping.start, mapping.end));

        assert_eq!(
            range("7f2e54000000-7f2e54134000 rw-p 00000000 00:00 0 "),
            Some((0x7f2e_5400_0000, 0x7f2e_5413_4000))
        );
        assert_eq!(range("1000-2000 rw-p 00000000 00:00 0 [heap]"), Some((0x1000, 0x2000)));
        assert_eq!(range("1000-2000 r--p 00000000 00:00 0 "), Some((0x1000, 0x2000)));
        assert_eq!(range("1000-2000 rw-p 00000000 08:01 77 /usr/bin/program"), Some((0x1000, 0x2000)));

        assert_eq!(range("1000-2000 r-xp 00000000 08:01 77 /usr/bin/program"), None);
        assert_eq!(range("1000-2000 ---p 00000000 00:00 0 "), None);
        assert_eq!(range("1000-2000 r-xp 00000000 00:00 0 [vdso]"), None);
    }

    #[test]
    fn search_finds_value_in_own_memory() {
        let value = super::super::random_alphanumeric(40);
        let search = Search::new(&[&Needle::of("value", value.as_bytes())]);

        let (bytes, found) = Memory::of(std::process::id()).unwrap().search(&search, "this process");

        assert!(bytes > 1 << 16, "{bytes}");
        assert!(found.iter().any(|leak| leak.form == "raw" && leak.location.contains(&value)), "{found:?}");
    }
}
