use seams::OpenMode;

use super::*;

/// Builds a small log over two segments that contains every kind of record, and returns its entries.
fn build(disk: &SimDisk) -> Vec<(u64, Bytes)> {
    let (log, reader) = open(disk, Drive::Inline).unwrap();
    append(&log, 0, entries(0, 3, 60)).unwrap();
    vote(&log, b"vote 1").unwrap();
    append(&log, 3, entries(3, 5, 1100)).unwrap();
    now(log.truncate_from(4, ignore())).unwrap();
    purge(&log, 1, b"note").unwrap();
    append(&log, 4, entries(14, 16, 100)).unwrap();
    vote(&log, b"vote 2").unwrap();

    assert_eq!(segments(disk).len(), 2);
    log.close().unwrap();
    all(&reader)
}

/// Lists bit flips: one for every written byte, and one for every sixteenth unused byte.
fn flips(disk: &SimDisk) -> impl Iterator<Item = (std::path::PathBuf, u64, u8)> {
    let files: Vec<_> = disk.files().into_iter().map(|path| (disk.read(&path).unwrap(), path)).collect();
    files.into_iter().flat_map(|(bytes, path)| {
        let written = |at: usize| bytes[at..bytes.len().min(at + 8)].iter().any(|byte| *byte != 0);
        let offsets: Vec<usize> = (0..bytes.len()).filter(|at| written(*at) || at.is_multiple_of(16)).collect();
        offsets.into_iter().map(move |at| (path.clone(), at as u64, 1u8 << (at % 8)))
    })
}

#[test]
fn any_bit_flip_in_log_is_detected_or_harmless() {
    let intact = SimDisk::new();
    let expected = build(&intact);

    let mut rejected = 0;
    for (path, offset, mask) in flips(&intact) {
        let disk = copy(&intact);
        disk.corrupt(&path, offset, mask).unwrap();
        match open(&disk, Drive::Inline) {
            Err(LogError::Corrupt { file, detail, .. }) => {
                assert_eq!(file, path, "{offset}: {detail}");
                rejected += 1;
            }
            Err(error) => panic!("{}:{offset}: {error:?}", path.display()),
            Ok((_, reader)) => {
                assert_eq!(all(&reader), expected, "{}:{offset}", path.display());
                assert_eq!(reader.slot(Slot::Vote).unwrap(), "vote 2", "{}:{offset}", path.display());
                assert_eq!(reader.bounds(), (1..6, "note".into()));
            }
        }
    }

    assert!(rejected > 2000, "{rejected}");
}

#[test]
fn corruption_is_not_mistaken_for_an_interrupted_write() {
    let intact = SimDisk::new();
    let (log, _) = open(&intact, Drive::Inline).unwrap();
    append(&log, 0, entries(0, 2, 60)).unwrap();
    let old_marks = intact.read(&Path::new(DIR).join("marks")).unwrap();
    append(&log, 2, entries(2, 4, 60)).unwrap();
    append(&log, 4, entries(4, 6, 60)).unwrap();
    let segment = Path::new(DIR).join("0000000000000001.seg");
    drop(log);

    // The blocks are at 512, 1024 and 1536. The high-water mark covers only the first.
    for offset in 0..2048 {
        let disk = copy(&intact);
        disk.open(&Path::new(DIR).join("marks"), OpenMode::Write).unwrap().write_all_at(&old_marks, 0).unwrap();
        disk.corrupt(&segment, offset, 0x10).unwrap();
        match open(&disk, Drive::Inline) {
            Err(LogError::Corrupt { .. }) => assert!(offset < 1536, "{offset}"),
            Err(error) => panic!("{offset}: {error:?}"),
            Ok((log, reader)) => {
                assert!(offset >= 1536, "{offset}");
                assert_eq!((reader.next_index(), log.torn_end().map(|cut| cut.offset)), (4, Some(1536)));
            }
        }
    }
}

#[test]
fn log_with_missing_file_fails_to_open() {
    let intact = SimDisk::new();
    build(&intact);

    for path in intact.files() {
        let disk = copy(&intact);
        disk.remove_file(&path).unwrap();
        if path.extension().is_some_and(|extension| extension == "new") {
            assert!(open(&disk, Drive::Inline).is_ok(), "an unfinished file is not needed");
            continue;
        }

        let Err(error) = open(&disk, Drive::Inline) else { panic!("opened without {}", path.display()) };
        assert!(matches!(error, LogError::Corrupt { .. }), "{error:?}");
        assert!(error.to_string().contains("replace this voter"), "says what to do");
    }
}

#[test]
fn log_with_missing_middle_segment_fails_to_open() {
    let disk = SimDisk::new();
    let (log, _) = open(&disk, Drive::Inline).unwrap();
    for index in 0..60 {
        append(&log, index, vec![entry(index, 200)]).unwrap();
    }
    drop(log);

    disk.remove_file(&Path::new(DIR).join("0000000000000003.seg")).unwrap();
    let Err(error) = open(&disk, Drive::Inline) else { panic!("opened") };
    assert!(error.to_string().contains("are missing"), "{error}");
}

#[test]
fn recovery_removes_purged_segments_that_reappear_after_crash() {
    let disk = SimDisk::new();
    let (log, _) = open(&disk, Drive::Inline).unwrap();
    for index in 0..60 {
        append(&log, index, vec![entry(index, 200)]).unwrap();
    }

    let oldest = Path::new(DIR).join("0000000000000001.seg");
    let bytes = disk.read(&oldest).unwrap();
    purge(&log, 50, b"").unwrap();
    drop(log);
    let left = segments(&disk);

    disk.open(&oldest, OpenMode::CreateNew).unwrap().write_all_at(&bytes, 0).unwrap();
    let (_, reader) = open(&disk, Drive::Inline).unwrap();
    assert_eq!(reader.bounds().0, 50..60);
    assert_eq!(segments(&disk), left);
}

#[test]
fn entry_corrupted_after_open_fails_to_read() {
    let disk = SimDisk::new();
    let (log, reader) = open(&disk, Drive::Inline).unwrap();
    append(&log, 0, entries(0, 8, 200)).unwrap();

    disk.corrupt(&Path::new(DIR).join("0000000000000001.seg"), 700, 1).unwrap();
    assert!(matches!(*reader.read(0..8, usize::MAX).unwrap_err(), LogError::Corrupt { .. }));
    assert_eq!(reader.read(7..8, usize::MAX).unwrap(), [(7, entry(7, 200))], "others are unharmed");
    drop(log);
}
