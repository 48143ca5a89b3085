//! The packages of `scripts/package`, used by somebody who has no checkout.
//!
//! They are installed on a [`Machine`], where `dpkg` and the package's own scripts work as on any Debian or Ubuntu.
//! Only systemd does not run there. A stand-in for `systemctl` writes down its arguments.

use std::{
    fs,
    io::{BufRead, BufReader, Read},
    path::Path,
    process::{Child, Command, Stdio},
};

use tempfile::TempDir;
use tests::process::{binary, run};

fn checkout() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Packs the binary of this build into `dir`.
async fn pack(dir: &Path, umask: &str) {
    let mut command = Command::new("sh");
    command.args(["-c", "umask $0; exec \"$@\"", umask]).arg(checkout().join("scripts/package"));
    command.arg("--fast").arg("--binary").arg(binary()).arg("--to").arg(dir);
    let run = run(&mut command, "scripts/package", b"", dir).await;
    assert_eq!(run.code, 0, "{run:?}");
    assert!(
        run.stdout.contains("sudo apt install") && run.stdout.contains("bin/cinnabar dev"),
        "it says what to type next: {run:?}"
    );
}

/// The names and contents of the packages in `dir`.
fn read_packages(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let mut files: Vec<_> =
        files.map(|file| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap())).collect();
    files.sort();
    files
}

/// This machine, seen through an overlay that takes every change. It has its own network and no checkout. The packages
/// lie in `/mnt`.
struct Machine {
    keeper: Child,
    dir: TempDir,
}

/// Takes an empty directory, the directory of the packages, and the checkout. The overlay goes away when this process
/// ends, and it ends when its input is closed.
const MACHINE: &str = r#"set -e
mount -t tmpfs none "$1"
mkdir "$1/changes" "$1/work" "$1/machine"
mount -t overlay -o "lowerdir=/,upperdir=$1/changes,workdir=$1/work" none "$1/machine"
mount --rbind /dev "$1/machine/dev"
mount --rbind /proc "$1/machine/proc"
mount --bind "$2" "$1/machine/mnt"
if [ -d "$1/machine$3" ]; then mount -t tmpfs none "$1/machine$3"; fi
install -d -o 1000 -g 1000 "$1/machine/srv/ana"
ip link set lo up
echo made
exec cat"#;

impl Machine {
    fn new(packages: &Path) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut keeper = Command::new("unshare")
            .args(["--mount", "--net", "--", "sh", "-c", MACHINE, "sh"])
            .args([dir.path(), packages, checkout()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("`unshare` starts (Debian and Ubuntu: util-linux)");
        let mut said = String::new();
        BufReader::new(keeper.stdout.as_mut().unwrap()).read_line(&mut said).unwrap();
        if said != "made\n" {
            keeper.stderr.take().unwrap().read_to_string(&mut said).unwrap();
            panic!("{said}\nmounts take root, and in a container CAP_SYS_ADMIN (docker run --privileged)");
        }
        Self { keeper, dir }
    }

    /// Runs a script as the administrator, and returns its output.
    async fn as_root(&self, script: &str) -> String {
        self.shell("0:0", script).await
    }

    /// Runs a script as a user without rights, and returns its output.
    async fn as_ana(&self, script: &str) -> String {
        self.shell("1000:1000", script).await
    }

    async fn shell(&self, user: &str, script: &str) -> String {
        let keeper = self.keeper.id().to_string();
        let root = self.dir.path().join("machine");
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &keeper, "--mount", "--net", "--", "chroot", &format!("--userspec={user}")])
            .arg(root);
        command.args(["env", "--ignore-environment", "--chdir=/srv/ana", "HOME=/srv/ana"]);
        command.args(["PATH=/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin", "sh", "-ec", script]);
        let run = run(&mut command, script, b"", self.dir.path()).await;
        assert_eq!(run.code, 0, "{script}: {run:?}");
        run.stdout
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.keeper.kill();
        let _ = self.keeper.wait();
    }
}

/// Installs a stand-in for `systemctl`, so that the package finds systemd.
const SYSTEMD: &str = r#"mkdir -p /run/systemd/system
printf '#!/bin/sh\necho "$*" >> /srv/told\n' > /usr/local/sbin/systemctl
chmod +x /usr/local/sbin/systemctl"#;

/// Makes a later version with a changed sample out of the present package, and installs it.
const UPGRADE: &str = r"dpkg-deb --raw-extract /mnt/*.deb later
sed -i 's/^Version: .*/&.1/' later/DEBIAN/control
echo '# news' >> later/usr/share/cinnabar/control.toml
dpkg-deb -Znone --build later later.deb
dpkg --install later.deb";

#[tokio::test]
async fn heavy_packages_of_the_same_binary_and_checkout_have_the_same_bytes_and_the_files_that_their_docs_name() {
    let dir = tempfile::tempdir().unwrap();
    pack(dir.path(), "022").await;
    let packages = read_packages(dir.path());
    let names: Vec<_> = packages.iter().map(|(name, _)| name).collect();
    assert!(names.len() == 2 && names.iter().all(|name| name.contains(env!("CARGO_PKG_VERSION"))), "{names:?}");
    has_what_its_docs_name(dir.path()).await;
    assert!(packs_the_same_again(packages).await, "the same binary and checkout give the same bytes");
}

#[tokio::test]
#[ignore = "needs root: it installs the package into an overlay of this machine"]
async fn heavy_packages_run_without_a_checkout_and_leave_configuration_services_and_data_to_the_operator() {
    let dir = tempfile::tempdir().unwrap();
    pack(dir.path(), "022").await;
    let machine = Machine::new(dir.path());
    machine.as_root(SYSTEMD).await;
    machine.as_root("dpkg --install /mnt/*.deb").await;
    run_clusters(&machine).await;
    upgrade_and_purge(&machine).await;
}

/// Prints each link target and file of `deploy` that the docs name and a package lacks. The container's recipe needs
/// the sources.
const LIST_MISSING: &str = r"mkdir tar deb
tar xzf $0/*.tar.gz --strip-components 1 -C tar
dpkg-deb --extract $0/*.deb deb
ls tar/README.md tar/CHANGELOG.md deb/usr/share/doc/cinnabar/README.md deb/usr/share/doc/cinnabar/CHANGELOG.md >/dev/null
ls tar/deploy/cinnabar-edge.socket deb/usr/lib/systemd/system/cinnabar-edge.socket >/dev/null
grep -rohE '[ `]deploy/[a-z][a-z./-]*[a-z]' tar/docs | cut -c 9- | grep -vE '^(container|debian)' | sort -u >named
grep -q monitoring named
while read -r name; do
    test -e tar/deploy/$name || echo tar $name
    test -e deb/usr/share/cinnabar/$name || test -e deb/usr/lib/systemd/system/$name || echo deb $name
done <named
for page in $(find tar deb -name '*.md'); do
    for link in $(grep -oE '\]\([^):#]+[)#]' $page | tr -d ']()#'); do test -e ${page%/*}/$link || echo $page $link; done
done";

async fn has_what_its_docs_name(packages: &Path) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("sh");
    command.args(["-ec", LIST_MISSING]).arg(packages).current_dir(dir.path());
    let missing = run(&mut command, "unpacking", b"", dir.path()).await;
    assert!(missing.code == 0 && missing.stdout.is_empty(), "{missing:?}");
}

/// Compares several times, because somebody may be editing the docs in the packages at the same time.
async fn packs_the_same_again(mut before: Vec<(String, Vec<u8>)>) -> bool {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..3 {
        pack(dir.path(), "077").await;
        let now = read_packages(dir.path());
        if now == before {
            return true;
        }
        before = now;
    }
    false
}

async fn run_clusters(machine: &Machine) {
    let installed = machine.as_ana("cinnabar dev --once").await;
    let unpacked = machine.as_ana("tar xzf /mnt/*.tar.gz; cd cinnabar-*; ./bin/cinnabar dev --once").await;
    for proof in [installed, unpacked] {
        assert!(proof.contains("✓ live on 2/2 edges") && proof.contains("✓ other-app denied"), "{proof}");
    }
}

async fn upgrade_and_purge(machine: &Machine) {
    machine
        .as_root("for role in control edge; do cinnabar config check --role $role /etc/cinnabar/$role.toml; done")
        .await;
    machine
        .as_root(r#"printf '[node]\nname = "ours"\ndata_dir = "/srv/data"\n' > /etc/cinnabar/control.toml; rm /etc/cinnabar/edge.toml"#)
        .await;
    machine.as_root("install -D -o cinnabar -m 0600 /dev/null /var/lib/cinnabar/control/identity/root.key").await;
    let upgraded = machine.as_root(UPGRADE).await;
    assert!(upgraded.contains("systemctl restart cinnabar-control"), "{upgraded}");
    assert!(upgraded.contains("/etc/cinnabar/control.toml is a valid configuration"), "{upgraded}");
    assert_eq!(machine.as_root("cd /etc/cinnabar; grep -H name *").await, "control.toml:name = \"ours\"\n");
    let told = machine.as_root("cat /srv/told").await;
    assert!(!told.contains("start") && !told.contains("enable"), "services are started by the operator: {told}");

    let purged = machine.as_root("dpkg --purge cinnabar; ls -d /etc/cinnabar /usr/bin/cinnabar || true").await;
    assert!(purged.contains("kept /var/lib/cinnabar") && !purged.contains("\n/"), "{purged}");
    assert_eq!(machine.as_root("stat -c %U /var/lib/cinnabar/control/identity/root.key").await, "cinnabar\n");
    assert!(machine.as_root("cat /srv/told").await.contains("disable --now cinnabar-control cinnabar-edge"));
}
