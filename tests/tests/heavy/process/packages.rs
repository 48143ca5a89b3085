//! The packages of `scripts/package`, used by somebody who has no checkout.
//!
//! They are installed on a [`Machine`], where `dpkg` and the package's own scripts work as on any Debian or Ubuntu.
//! Only systemd does not run there. A mock `systemctl` records its arguments.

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

/// This machine behind an overlay that captures every change. It has its own network and no checkout. The packages are
/// in `/mnt`.
struct Machine {
    namespace_holder: Child,
    dir: TempDir,
}

/// Arguments: an empty directory, the package directory and the checkout. The overlay exists until this process
/// exits, which it does when its stdin is closed.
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
        let mut namespace_holder = Command::new("unshare")
            .args(["--mount", "--net", "--", "sh", "-c", MACHINE, "sh"])
            .args([dir.path(), packages, checkout()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("`unshare` starts (Debian and Ubuntu: util-linux)");

        let mut output = String::new();
        BufReader::new(namespace_holder.stdout.as_mut().unwrap()).read_line(&mut output).unwrap();
        if output != "made\n" {
            namespace_holder.stderr.take().unwrap().read_to_string(&mut output).unwrap();
            panic!("{output}\nmounts take root, and in a container CAP_SYS_ADMIN (docker run --privileged)");
        }
        Self { namespace_holder, dir }
    }

    /// Runs a script as the administrator, and returns its output.
    async fn as_root(&self, script: &str) -> String {
        self.shell("0:0", script).await
    }

    /// Runs a script as an unprivileged user, and returns its output.
    async fn as_ana(&self, script: &str) -> String {
        self.shell("1000:1000", script).await
    }

    async fn shell(&self, user: &str, script: &str) -> String {
        let namespace_holder = self.namespace_holder.id().to_string();
        let root = self.dir.path().join("machine");
        let mut command = Command::new("nsenter");
        command
            .args(["--target", &namespace_holder, "--mount", "--net", "--", "chroot", &format!("--userspec={user}")])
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
        let _ = self.namespace_holder.kill();
        let _ = self.namespace_holder.wait();
    }
}

/// Installs a mock `systemctl`, so that the package detects systemd.
const SYSTEMD: &str = r#"mkdir -p /run/systemd/system
printf '#!/bin/sh\necho "$*" >> /srv/told\n' > /usr/local/sbin/systemctl
chmod +x /usr/local/sbin/systemctl"#;

/// Builds a later version with a changed sample from the current package, and installs it.
const UPGRADE: &str = r"dpkg-deb --raw-extract /mnt/*.deb later
sed -i 's/^Version: .*/&.1/' later/DEBIAN/control
echo '# news' >> later/usr/share/cinnabar/control.toml
dpkg-deb -Znone --build later later.deb
dpkg --install later.deb";

#[tokio::test]
async fn heavy_packages_are_reproducible_and_complete() {
    let dir = tempfile::tempdir().unwrap();
    pack(dir.path(), "022").await;

    let packages = read_packages(dir.path());
    let names: Vec<_> = packages.iter().map(|(name, _)| name).collect();
    assert!(names.len() == 2 && names.iter().all(|name| name.contains(env!("CARGO_PKG_VERSION"))), "{names:?}");
    assert_documented_files_exist(dir.path()).await;
    assert!(is_reproducible(packages).await, "the same binary and checkout give the same bytes");
}

#[tokio::test]
#[ignore = "needs root: it installs the package into an overlay of this machine"]
async fn heavy_packages_install_upgrade_and_purge_without_checkout() {
    let dir = tempfile::tempdir().unwrap();
    pack(dir.path(), "022").await;
    let machine = Machine::new(dir.path());
    machine.as_root(SYSTEMD).await;
    machine.as_root("dpkg --install /mnt/*.deb").await;

    run_clusters(&machine).await;
    upgrade_and_purge(&machine).await;
}

/// Prints each link target and `deploy` file that the docs mention but a package lacks. The container recipe is
/// excluded, because it needs the sources.
const LIST_MISSING: &str = r"mkdir tar deb
tar xzf $0/*.tar.gz --strip-components 1 -C tar
dpkg-deb --extract $0/*.deb deb
ls tar/README.md tar/CHANGELOG.md >/dev/null
ls deb/usr/share/doc/cinnabar/README.md deb/usr/share/doc/cinnabar/CHANGELOG.md >/dev/null
ls tar/deploy/cinnabar-edge.socket deb/usr/lib/systemd/system/cinnabar-edge.socket >/dev/null
grep -rohE '[ `]deploy/[a-z][a-z./-]*[a-z]' tar/docs | cut -c 9- | grep -vE '^(container|debian)' | sort -u >named
grep -q monitoring named
while read -r name; do
    test -e tar/deploy/$name || echo tar $name
    test -e deb/usr/share/cinnabar/$name || test -e deb/usr/lib/systemd/system/$name || echo deb $name
done <named
for page in $(find tar deb -name '*.md'); do
    for link in $(grep -oE '\]\([^):#]+[)#]' $page | tr -d ']()#'); do
        test -e ${page%/*}/$link || echo $page $link
    done
done";

async fn assert_documented_files_exist(packages: &Path) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("sh");
    command.args(["-ec", LIST_MISSING]).arg(packages).current_dir(dir.path());
    let missing = run(&mut command, "unpacking", b"", dir.path()).await;
    assert!(missing.code == 0 && missing.stdout.is_empty(), "{missing:?}");
}

/// Whether packing again produces identical packages. Retries, because somebody may be editing the packaged docs
/// meanwhile.
async fn is_reproducible(mut before: Vec<(String, Vec<u8>)>) -> bool {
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
    for output in [installed, unpacked] {
        assert!(output.contains("✓ live on 2/2 edges") && output.contains("✓ other-app denied"), "{output}");
    }
}

async fn upgrade_and_purge(machine: &Machine) {
    machine
        .as_root(
            "for role in control edge; do cinnabar server config check --role $role /etc/cinnabar/$role.toml; done",
        )
        .await;
    machine
        .as_root(
            r#"printf '[node]\nname = "ours"\ndata_dir = "/srv/data"\n' > /etc/cinnabar/control.toml
            rm /etc/cinnabar/edge.toml"#,
        )
        .await;
    machine.as_root("install -D -o cinnabar -m 0600 /dev/null /var/lib/cinnabar/control/identity/root.key").await;

    let upgraded = machine.as_root(UPGRADE).await;
    assert!(upgraded.contains("systemctl restart cinnabar-control"), "{upgraded}");
    assert!(upgraded.contains("/etc/cinnabar/control.toml is a valid configuration"), "{upgraded}");
    assert_eq!(machine.as_root("cd /etc/cinnabar; grep -H name *").await, "control.toml:name = \"ours\"\n");
    let systemctl_calls = machine.as_root("cat /srv/told").await;
    assert!(
        !systemctl_calls.contains("start") && !systemctl_calls.contains("enable"),
        "services are started by the operator: {systemctl_calls}"
    );

    let purged = machine.as_root("dpkg --purge cinnabar; ls -d /etc/cinnabar /usr/bin/cinnabar || true").await;
    assert!(purged.contains("kept /var/lib/cinnabar") && !purged.contains("\n/"), "{purged}");
    assert_eq!(machine.as_root("stat -c %U /var/lib/cinnabar/control/identity/root.key").await, "cinnabar\n");
    assert!(machine.as_root("cat /srv/told").await.contains("disable --now cinnabar-control cinnabar-edge"));
}
