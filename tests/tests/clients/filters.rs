//! Checks the `render` filters by reading the rendered files with real parsers.

use std::{fs, path::Path, process::Command};

use tests::{
    clients::Programs,
    process::{CONSUMER, Cluster},
};

/// Each value, and whether a `.env` file can hold it.
const VALUES: [(&str, bool); 16] = [
    ("ab/cd+ef=", true),
    ("a@b:c?d#e%41[f]&g;h~", true),
    (" two  words # no comment ", true),
    ("$HOME $(echo RAN) `echo RAN` !! *", true),
    ("it's", true),
    ("say \"so\"", true),
    ("\"quoted\"", true),
    ("'quoted'\n'twice'", true),
    ("-----BEGIN-----\nAAAA\n\nX=1\n-----END-----\n", true),
    (r"C:\new\table", true),
    ("é😀\t\u{1}\u{1b}\u{7f}\u{85}\u{9f}\u{a0}\u{2028} \u{2029}\u{feff}\u{ffff}", true),
    ("it's&pa$$`echo RAN`", false),
    ("${HOME}", false),
    (r"two\\back", false),
    ("last\\", false),
    ("a\r\nb", false),
];

/// The name of each file, and its template. `S` stands for the secret.
const FORMATS: [(&str, &str); 7] = [
    ("url", "postgres://shop:{{ S | urlencode }}@db/shop?{{ {'v': S} | urlencode }}"),
    ("sh", "V={{ S | quote }}\n"),
    ("env", "V={{ S | dotenv }}\nAFTER='x'\n"),
    ("json", "{\"v\": {{ S | tojson }}}"),
    ("toml", "v = {{ S | tojson }}\n"),
    ("yaml", "v: {{ S | tojson }}\n"),
    ("base64", "{{ S | b64encode | b64decode | b64encode }}"),
];

const READ_IN_PYTHON: &str = r#"
import base64, json, pathlib, urllib.parse
import dotenv, yaml
try:
    import tomllib
except ImportError:
    import tomli as tomllib

for folder in pathlib.Path("out").iterdir():
    value: str = (folder / "value").read_bytes().decode()
    url = urllib.parse.urlsplit((folder / "url").read_text())
    read: dict[str, object] = {
        "password": urllib.parse.unquote(url.password or ""),
        "query": urllib.parse.parse_qs(url.query)["v"][0],
        "json": json.loads((folder / "json").read_bytes())["v"],
        "toml": tomllib.loads((folder / "toml").read_bytes().decode())["v"],
        "yaml": yaml.safe_load((folder / "yaml").read_bytes())["v"],
        "base64": base64.b64decode((folder / "base64").read_bytes()).decode(),
    }
    if (folder / "env").exists():
        read["env"] = dotenv.dotenv_values(folder / "env")["V"]
    for name, got in read.items():
        assert got == value, (name, got, value)
    print(folder.name)
"#;

const READ_IN_NODE: &str = r#"
import assert from 'node:assert';
import fs from 'node:fs';
import dotenv from 'dotenv';

for (const folder of fs.readdirSync('out')) {
  /** @type {(name: string) => string} */
  const read = (name) => fs.readFileSync(`out/${folder}/${name}`, 'utf8');
  assert.equal(decodeURIComponent(new URL(read('url')).password), read('value'));
  if (fs.existsSync(`out/${folder}/env`)) assert.deepEqual(dotenv.parse(read('env')), { V: read('value'), AFTER: 'x' });
  console.log(folder);
}
"#;

fn read_in_shell(file: &Path) -> String {
    let output = Command::new("sh").args(["-c", ". \"$0\"; printf %s \"$V\""]).arg(file).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn render_filters_never_corrupt_a_value() {
    let cluster = Cluster::start(1).await;
    let operator = cluster.operator();
    let home = tempfile::tempdir().unwrap();
    let programs = Programs::new(home.path(), "");
    let home = home.path();
    operator.create_defaults().await;

    let socket = cluster.edge_config(1).listen.unix.path;
    let out = home.join("out");
    let mut plan = format!("consumer = 'worker/{CONSUMER}'\nedge = {socket:?}\nfolder = {out:?}\n");
    for (number, (value, _)) in VALUES.iter().enumerate() {
        operator.create_bound(&format!("V{number}"), value.as_bytes()).await;
        plan += &format!("[[file]]\npath = '{number}/value'\nsecret = 'V{number}'\n");
        for (name, template) in FORMATS {
            fs::write(home.join(format!("{number}.{name}")), template.replace(" S", &format!(" secret('V{number}')")))
                .unwrap();
            plan += &format!("[[file]]\npath = '{number}/{name}'\ntemplate = '{number}.{name}'\n");
        }
    }
    operator.until_live(operator.create_bound("STORE", b"/+7/\nAA\n").await).await;
    plan += "[[file]]\npath = '0/binary'\nsecret = 'STORE'\ndecode = 'base64'\n";

    fs::write(home.join("render.toml"), plan).unwrap();
    cluster.cli().await.expect(2, &["--quiet", "render", home.join("render.toml").to_str().unwrap()]).await;

    assert_eq!(fs::read(out.join("0/binary")).unwrap(), b"\xff\xee\xff\0");
    for (number, (value, fits_dotenv)) in VALUES.into_iter().enumerate() {
        let env = out.join(format!("{number}/env"));
        assert_eq!(read_in_shell(&env.with_file_name("sh")), value);
        assert_eq!(env.exists().then(|| read_in_shell(&env)).as_deref(), fits_dotenv.then_some(value), "{value:?}");
    }

    for run in [programs.python("parsers", READ_IN_PYTHON).await, programs.node_with("dotenv", READ_IN_NODE).await] {
        assert_eq!((run.code, run.stdout.lines().count()), (0, VALUES.len()), "{}", run.stderr);
    }
}
