//! Checks the power loss emulation itself, with file operations from Python.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use tests::process::{Lost, Power};

/// Each Python program below begins with this.
const WORDS: &str = r#"
import os, shutil, sys
os.chdir(sys.argv[1])
def write(name, text, at=0):
    file = os.open(name, os.O_CREAT | os.O_WRONLY, 0o600)
    os.pwrite(file, text.encode(), at)
    os.close(file)
def sync(name):
    file = os.open(name, os.O_RDONLY)
    os.fsync(file)
    os.close(file)
"#;

fn run(power: &Power, dir: &Path, program: &str) {
    let run = Command::new("python3")
        .args(["-c", &format!("{WORDS}{program}")])
        .arg(dir)
        .envs(power.environment())
        .output()
        .unwrap();
    assert!(run.status.success(), "{}", String::from_utf8_lossy(&run.stderr));
}

/// Returns the content of each file below a directory.
fn content(dir: &Path) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().flatten() {
        let name = entry.file_name().into_string().unwrap();
        match entry.file_type().unwrap().is_dir() {
            true => {
                found.extend(content(&entry.path()).into_iter().map(|(file, text)| (format!("{name}/{file}"), text)))
            }
            false => _ = found.insert(name, fs::read_to_string(entry.path()).unwrap()),
        }
    }
    found
}

fn fixture(lies: bool) -> (tempfile::TempDir, Power, PathBuf) {
    let dir = tempfile::TempDir::new().unwrap();
    let power = Power::new(dir.path(), lies);
    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    for name in ["a", "b", "c", "d"] {
        fs::write(data.join(name), format!("{name} before")).unwrap();
    }
    fs::create_dir(data.join("old")).unwrap();
    fs::write(data.join("old/file"), "old before").unwrap();
    (dir, power, data)
}

/// All kinds of changes to files and names.
const CHANGES: &str = r#"
write('a', 'changed', 1)
write('a', ' and longer', 8)
file = os.open('a', os.O_WRONLY)
os.truncate(file, 12)
open('a', 'a').write('!')
os.rename('b', 'c')
os.unlink('d')
open('new', 'w').write('new')
os.mkdir('folder')
write('folder/file', 'below')
shutil.rmtree('old')
os.rename('folder', 'old')
"#;

#[test]
fn power_cut_takes_back_all_that_was_not_synced() {
    let (_dir, power, data) = fixture(false);
    let before = content(&data);
    run(&power, &data, CHANGES);
    assert_ne!(content(&data), before);
    let lost = power.cut();
    assert!(lost.writes >= 6 && lost.names >= 8, "{lost:?}");
    assert_eq!(content(&data), before);
    assert_eq!(power.cut(), Lost::default());
}

#[test]
fn power_cut_leaves_what_was_synced_by_whichever_process() {
    let (_dir, power, data) = fixture(false);
    run(&power, &data, CHANGES);
    let after = content(&data);
    run(&power, &data, "for name in ['a', 'new', 'old/file', 'old', '.']: sync(name)");
    run(&power, &data, "write('a', 'lost'); write('old/lost', 'lost')");
    assert_eq!(power.cut().writes, 2);
    assert_eq!(content(&data), after);
}

#[test]
fn power_cut_keeps_names_by_the_directory_and_bytes_by_the_file() {
    let (_dir, power, data) = fixture(false);
    run(&power, &data, "write('bytes', 'bytes'); sync('bytes'); write('a', 'A')");
    power.cut();
    assert!(!data.join("bytes").exists() && fs::read_to_string(data.join("a")).unwrap() == "a before");
    run(&power, &data, "write('name', 'bytes'); sync('.')");
    power.cut();
    assert_eq!(fs::read_to_string(data.join("name")).unwrap(), "");
}

#[test]
fn power_cut_puts_a_removed_socket_back_and_no_file_in_its_place() {
    use std::os::unix::{fs::FileTypeExt, net::UnixListener};
    let (_dir, power, data) = fixture(false);
    drop(UnixListener::bind(data.join("socket")).unwrap());
    run(&power, &data, "os.unlink('socket'); write('new', 'may get the inode of the socket')");
    power.cut();
    assert!(fs::symlink_metadata(data.join("socket")).unwrap().file_type().is_socket());
}

#[test]
fn disk_that_lies_loses_what_it_said_to_have_synced() {
    let (_dir, power, data) = fixture(true);
    let before = content(&data);
    run(&power, &data, "write('a', 'synced'); sync('a'); write('new', 'new'); sync('new'); sync('.')");
    power.cut();
    assert_eq!(content(&data), before);
}
