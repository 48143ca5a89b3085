//! Applications that read their secrets from files.

use std::{fs, os::unix::fs::PermissionsExt, process::Stdio};

use tests::{
    process::{CONSUMER, Cluster, until},
    support::applications::{Service, cinnabar},
};

#[tokio::test(flavor = "multi_thread")]
async fn render_updates_files_and_runs_change_hook() {
    let cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    operator.create_defaults().await;
    let value = cluster.canary().value().to_owned();
    let conf_of = |value: &str| format!("password = {}\n", serde_json::to_string(value).unwrap());
    operator.until_live(operator.create_bound("DB", value.as_bytes()).await).await;

    let dir = tempfile::tempdir().unwrap();
    let plan = dir.path().join("render.toml");
    let socket = cluster.edge_config(1).listen.unix.path;
    fs::write(dir.path().join("shop.template"), "password = {{ secret(\"DB\") | tojson }}\n").unwrap();
    let text = format!(
        "consumer = \"worker/{CONSUMER}\"\nedge = {socket:?}\nfolder = \"{out}\"\n[[file]]\npath = \"password\"\n\
         secret = \"DB\"\n[[file]]\npath = \"shop.conf\"\ntemplate = \"shop.template\"\nmode = \"0640\"\non_change \
         = [\"touch\", \"{out}/told\"]\n",
        out = dir.path().join("out").display()
    );
    fs::write(&plan, &text).unwrap();

    let render = |more: &[&str]| {
        let mut command = cinnabar(&["render"]);
        command.arg(&plan).args(more).stdin(Stdio::null());
        command
    };
    let read = |name: &str| fs::read_to_string(dir.path().join("out").join(name)).unwrap_or_default();

    let output = render(&[]).output().unwrap();
    assert!(output.status.success() && !String::from_utf8_lossy(&output.stderr).contains(&value), "{output:?}");
    assert_eq!((read("password"), read("shop.conf")), (value.clone(), conf_of(&value)));
    let mode = |name: &str| fs::metadata(dir.path().join("out").join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("password"), mode("shop.conf")), (0o400, 0o640));

    fs::remove_file(dir.path().join("out/told")).unwrap();
    let service = Service(render(&["--watch"]).spawn().unwrap());
    operator.set("DB", b"two").await;
    until("the files to have the new value", async || {
        let conf = read("shop.conf");
        let notified = dir.path().join("out/told").exists();
        if conf == conf_of("two") && notified { Ok(()) } else { Err(format!("{conf:?}, told: {notified}")) }
    })
    .await;
    assert_eq!(read("password"), "two");

    rustix::process::kill_process(rustix::process::Pid::from_child(&service.0), rustix::process::Signal::HUP).unwrap();
    operator.set("DB", b"three").await;
    until("the service to continue after SIGHUP", async || {
        if read("password") == "three" { Ok(()) } else { Err(read("password")) }
    })
    .await;

    // If one file cannot be rendered, no file changes.
    fs::write(&plan, text.replace("secret = \"DB\"", "secret = \"NOPE\"")).unwrap();
    let rejected = render(&[]).output().unwrap();
    assert!(
        rejected.status.code() == Some(4) && String::from_utf8_lossy(&rejected.stderr).contains("NOPE"),
        "{rejected:?}"
    );
    assert_eq!(read("password"), "three");
}
