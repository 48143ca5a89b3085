//! Checks the power loss emulation itself, with file operations from Python.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use tests::process::{Lost, Power};

/// Each Python program below begins with this.
const PRELUDE: &str = r#"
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

fn run_python(power: &Power, dir: &Path, program: &str) {
    let output = Command::new("python3")
        .args(["-c", &format!("{PRELUDE}{program}")])
        .arg(dir)
        .envs(power.environment())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Returns the content of each file below a directory.
fn read_tree(dir: &Path) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().flatten() {
        let name = entry.file_name().into_string().unwrap();
        if entry.file_type().unwrap().is_dir() {
            found.extend(read_tree(&entry.path()).into_iter().map(|(file, text)| (format!("{name}/{file}"), text)));
        } else {
            found.insert(name, fs::read_to_string(entry.path()).unwrap());
        }
    }
    found
}

fn fixture(ignores_sync: bool) -> (tempfile::TempDir, Power, PathBuf) {
    let dir = tempfile::TempDir::new().unwrap();
    let power = Power::new(dir.path(), ignores_sync);

    let data = dir.path().join("data");
    fs::create_dir(&data).unwrap();
    for name in ["a", "b", "c", "d"] {
        fs::write(data.join(name), format!("{name} before")).unwrap();
    }
    fs::create_dir(data.join("old")).unwrap();
    fs::write(data.join("old/file"), "old before").unwrap();
    (dir, power, data)
}

/// Every kind of change to file contents and directory entries.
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
fn power_cut_discards_unsynced_changes() {
    let (_dir, power, data) = fixture(false);
    let before = read_tree(&data);
    run_python(&power, &data, CHANGES);
    assert_ne!(read_tree(&data), before);

    let lost = power.cut();
    assert!(lost.writes >= 6 && lost.names >= 8, "{lost:?}");
    assert_eq!(read_tree(&data), before);
    assert_eq!(power.cut(), Lost::default());
}

#[test]
fn power_cut_keeps_changes_synced_by_any_process() {
    let (_dir, power, data) = fixture(false);
    run_python(&power, &data, CHANGES);
    let after = read_tree(&data);

    run_python(&power, &data, "for name in ['a', 'new', 'old/file', 'old', '.']: sync(name)");
    run_python(&power, &data, "write('a', 'lost'); write('old/lost', 'lost')");
    assert_eq!(power.cut().writes, 2);
    assert_eq!(read_tree(&data), after);
}

#[test]
fn directory_entries_and_contents_are_synced_separately() {
    let (_dir, power, data) = fixture(false);
    run_python(&power, &data, "write('bytes', 'bytes'); sync('bytes'); write('a', 'A')");
    power.cut();
    assert!(!data.join("bytes").exists() && fs::read_to_string(data.join("a")).unwrap() == "a before");

    run_python(&power, &data, "write('name', 'bytes'); sync('.')");
    power.cut();
    assert_eq!(fs::read_to_string(data.join("name")).unwrap(), "");
}

#[test]
fn power_cut_undoes_unsynced_socket_deletion() {
    use std::os::unix::{fs::FileTypeExt, net::UnixListener};

    let (_dir, power, data) = fixture(false);
    drop(UnixListener::bind(data.join("socket")).unwrap());
    run_python(&power, &data, "os.unlink('socket'); write('new', 'may get the inode of the socket')");
    power.cut();
    assert!(fs::symlink_metadata(data.join("socket")).unwrap().file_type().is_socket());
}

#[test]
fn ignored_syncs_do_not_make_writes_durable() {
    let (_dir, power, data) = fixture(true);
    let before = read_tree(&data);

    run_python(&power, &data, "write('a', 'synced'); sync('a'); write('new', 'new'); sync('new'); sync('.')");
    power.cut();
    assert_eq!(read_tree(&data), before);
}
