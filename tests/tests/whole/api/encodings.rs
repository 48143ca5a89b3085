//! No spelling of a path may reach another account, store or route than the one that it names.

use serde_json::{Value, json};
use tests::{
    clients::{Rest, RestResponse},
    support::api::{TestCluster, text},
};

/// A valid id that belongs to nothing.
const UNKNOWN_ID: &str = "0123456789abcdef0123456789abcdef";

struct Tenant {
    account: String,
    store: String,
    secret: String,
}

impl Tenant {
    async fn new(cluster: &TestCluster, name: &str) -> Self {
        let account = cluster.account(name).await;
        let mut rest = cluster.rest("control-1");
        let stores = format!("/client/v4/accounts/{account}/secrets_store/stores");
        let store =
            text(&rest.request("POST", &stores, &json!({ "name": format!("{name}-store") })).await.result(), "id");

        let new = json!([
            { "name": format!("{name}_SECRET"), "value": "v", "scopes": ["workers"], "comment": format!("{name} only") }
        ]);
        let created = rest.request("POST", &format!("{stores}/{store}/secrets"), &new).await.result();
        Self { account, store, secret: text(&created[0], "id") }
    }

    fn stores(&self) -> String {
        format!("/client/v4/accounts/{}/secrets_store/stores", self.account)
    }

    fn path(&self) -> String {
        format!("{}/{}/secrets/{}", self.stores(), self.store, self.secret)
    }

    /// Lists all stores and secrets of the account, as its administrator sees them.
    async fn content(&self, rest: &mut Rest) -> [Value; 2] {
        let secrets = format!("{}/{}/secrets", self.stores(), self.store);
        [rest.get(&self.stores()).await.result(), rest.get(&secrets).await.result()]
    }
}

/// Paths that could lead from `mine` to `theirs` if two layers of the server parsed them differently.
fn crafted_paths(mine: &Tenant, theirs: &Tenant) -> Vec<Vec<u8>> {
    let a = &mine.account;
    let b = &theirs.account;
    let rest_of = |tenant: &Tenant| tenant.path().split_off("/client/v4/accounts/".len() + 32);
    let own = rest_of(mine);
    let other = rest_of(theirs);
    let root = "/client/v4/accounts";
    let upper = b.to_uppercase();
    // One character of the other account's id, to be written in other ways.
    let (first, tail) = b.split_at(1);
    let digit = first.as_bytes()[0];

    let mut paths = vec![
        // The other account's own path, sent with the first account's token.
        format!("{root}/{b}{other}"),
        format!("{root}/{upper}{other}"),
        format!("{root}/%{digit:02x}{tail}{other}"),
        format!("{root}/%{digit:02X}{tail}{other}"),
        format!("{root}/%25{digit:02x}{tail}{other}"),
        // Up one level and down again, in many spellings.
        format!("{root}/{a}/../{b}{other}"),
        format!("{root}/{a}/%2e%2e/{b}{other}"),
        format!("{root}/{a}/%2E./{b}{other}"),
        format!("{root}/{a}/..%2f{b}{other}"),
        format!("{root}/{a}%2f..%2f{b}{other}"),
        format!("{root}/{a}%2F%2E%2E%2F{b}{other}"),
        format!("{root}/{a}/%252e%252e/{b}{other}"),
        format!("{root}/{a}/..;/{b}{other}"),
        format!("{root}/{a}/..\\{b}{other}"),
        format!("{root}/{a}/%5c..%5c{b}{other}"),
        format!("{root}/./{b}{other}"),
        format!("{root}/{a}/./{own}/../../../../../{b}{other}"),
        format!("/client/v4/user/../accounts/{b}{other}"),
        format!("/client/../client/v4/accounts/{b}{other}"),
        format!("//client//v4//accounts//{b}{other}"),
        format!("/{root}/{b}{other}"),
        // The other account's ids under the first account.
        format!("{root}/{a}{other}"),
        format!("{}/{}/secrets/{}", mine.stores(), mine.store, theirs.secret),
        format!("{}/{}%2fsecrets%2f{}", theirs.stores(), theirs.store, theirs.secret),
        format!("{}/../../../{b}/secrets_store/stores", mine.stores()),
        format!("{}/{}/secrets/..%2f..%2f{}%2fsecrets%2f{}", mine.stores(), mine.store, theirs.store, theirs.secret),
        // Two accounts in one path.
        format!("{root}/{a},{b}{other}"),
        format!("{root}/{a}%20{b}{other}"),
        format!("{root}/{a}%00{b}{other}"),
        format!("{root}/{b}%00{other}"),
        format!("{root}/{b}%0d%0a{other}"),
        format!("{root}/{a};{b}{other}"),
        format!("{root}/{a}?/../{b}{other}"),
        format!("{root}/{a}{own}?account_id={b}&account={b}&store_id={}&secret_id={}", theirs.store, theirs.secret),
        format!("{root}/{a}#{b}{other}"),
        // Look-alike dots, slashes and digits, and overlong UTF-8 encodings.
        format!("{root}/{a}/%c0%ae%c0%ae/{b}{other}"),
        format!("{root}/{a}/%e0%80%ae%e0%80%ae/{b}{other}"),
        format!("{root}/{a}/..%c0%af{b}{other}"),
        format!("{root}/{a}/%ef%bc%8e%ef%bc%8e/{b}{other}"),
        format!("{root}/{a}/..%e2%88%95{b}{other}"),
        format!(
            "{root}/{}{other}",
            b.chars().map(|c| if c == 'a' { '\u{430}' } else { c }).flat_map(percent_encode).collect::<String>()
        ),
        format!("{root}/{}{other}", b.chars().map(full_width).flat_map(percent_encode).collect::<String>()),
        format!("{root}/%ef%bb%bf{b}{other}"),
        // Something appended to the path.
        format!("{root}/{b}{other}/"),
        format!("{root}/{b}/{other}//"),
        format!("{root}/{b}{other}/."),
        format!("{root}/{b}{other}%20"),
        format!("{root}/{b}{other}.json"),
        format!("{root}/{b}/"),
        format!("{root}/"),
        format!("{root}//secrets_store/stores"),
        // A full URL with a host name that is not this server's.
        format!("https://cinnabar.example{root}/{b}{other}"),
        // Different letter case, and paths that match no route.
        format!("{}/{b}{other}", root.to_uppercase()),
        format!("{root}/{b}{}", other.replace("secrets_store", "SECRETS_STORE")),
        format!("/client/V4/accounts/{b}{other}"),
        format!("/accounts/{b}{other}"),
        "*".to_owned(),
    ]
    .into_iter()
    .map(String::into_bytes)
    .collect::<Vec<_>>();

    // Control characters and bytes that are not UTF-8.
    for bytes in [
        &b"\0"[..],
        b"\xff\xfe",
        b"\xc0\xae\xc0\xae/",
        b"\x7f",
        "\u{202e}".as_bytes(),
        "\u{2025}/".as_bytes(),
        b"\t",
        b"\r",
    ] {
        paths.push([format!("{root}/{a}/").as_bytes(), bytes, format!("{b}{other}").as_bytes()].concat());
        paths.push([format!("{root}/{b}").as_bytes(), bytes, other.as_bytes()].concat());
    }

    // Paths that are longer than any real one.
    paths.push([format!("{root}/{a}").into_bytes(), b"/..".repeat(4000), format!("/{b}{other}").into_bytes()].concat());
    paths.push(format!("{root}/{}{other}", b.repeat(1000)).into_bytes());
    paths
}

fn percent_encode(c: char) -> Vec<char> {
    if c.is_ascii() {
        return vec![c];
    }
    let mut bytes = [0; 4];
    c.encode_utf8(&mut bytes).bytes().flat_map(|byte| format!("%{byte:02X}").chars().collect::<Vec<_>>()).collect()
}

fn full_width(c: char) -> char {
    char::from_u32(u32::from(c) + 0xfee0).unwrap()
}

/// The response must reveal nothing about the other account. It must have the standard JSON envelope, unless the
/// request was not valid HTTP.
fn assert_no_leak(response: &RestResponse, path: &str, theirs: &Tenant) {
    let body = String::from_utf8_lossy(&response.body);
    let shown = body.replace(path.split('?').next().unwrap_or_default(), "");
    for secret in ["theirs-store", "theirs_SECRET", "theirs only"] {
        assert!(!shown.contains(secret), "{path} reveals {secret}: {body}");
    }

    let succeeded = (200..300).contains(&response.status);
    assert!(succeeded || (400..500).contains(&response.status), "{path}: {}: {body}", response.status);
    if response.body.is_empty() {
        assert!([400, 414, 431].contains(&response.status), "{path}: {}", response.status);
        return;
    }

    let envelope = response.envelope();
    assert!(!succeeded || !envelope["result"].to_string().contains(&theirs.secret), "{path}: {envelope}");
}

#[tokio::test(flavor = "multi_thread")]
async fn crafted_rest_requests_cannot_reach_another_account() {
    let cluster = TestCluster::new(0).await;
    let mine = Tenant::new(&cluster, "mine").await;
    let theirs = Tenant::new(&cluster, "theirs").await;
    let token = cluster.token("mine", &[format!("super-administrator@{}", mine.account)]).await;

    check_crafted_paths(&cluster, &mine, &theirs, &token).await;
    check_proxy_headers_are_ignored(&cluster, &mine, &theirs, &token).await;
    check_foreign_ids_appear_unknown(&cluster, &mine, &theirs).await;
}

async fn check_crafted_paths(cluster: &TestCluster, mine: &Tenant, theirs: &Tenant, token: &str) {
    let mut root = cluster.rest("control-1");
    let before = theirs.content(&mut root).await;
    let own = mine.content(&mut root).await;
    let mut rest = root.token(token);
    let patch = json!({ "comment": "taken over" }).to_string();
    let new = json!([{ "name": "PLANTED", "value": "v", "scopes": ["workers"] }]).to_string();

    let mut rejected = 0;
    let mut sent = 0;
    for path in crafted_paths(mine, theirs) {
        let shown = String::from_utf8_lossy(&path).into_owned();
        // Some of these paths may be read as the first account's own secret. Reading that is allowed. The other methods
        // are skipped, because they would change it.
        let reads_own = shown.starts_with(&mine.path());
        let mut get_status = 0;
        for (method, body) in [
            ("GET", ""),
            ("HEAD", ""),
            ("OPTIONS", ""),
            ("DELETE", ""),
            ("PATCH", patch.as_str()),
            ("POST", &new),
            ("PUT", &new),
        ] {
            if reads_own && method != "GET" {
                continue;
            }

            sent += 1;
            match rest.send_bytes(method.as_bytes(), &path, &[], body.as_bytes()).await {
                Ok(response) if method == "HEAD" => {
                    assert_eq!(response.status, get_status, "HEAD {shown}: {response:?}")
                }
                Ok(response) => {
                    assert_no_leak(&response, &shown, theirs);
                    if method == "GET" {
                        get_status = response.status;
                    }
                    rejected += usize::from(response.status >= 400);
                }
                // The server may close the connection if the request is not valid HTTP.
                Err(_) => assert!(
                    path.iter().any(|byte| *byte <= b' ' || *byte >= 0x7f) || path.len() > 8000,
                    "{method} {shown}"
                ),
            }
        }
    }

    assert!(rejected > sent / 2, "{rejected} of {sent} were rejected");
    assert_eq!(theirs.content(&mut root).await, before, "nothing of theirs has changed");
    assert_eq!(mine.content(&mut root).await, own, "nothing of the caller's has changed");
}

async fn check_proxy_headers_are_ignored(cluster: &TestCluster, mine: &Tenant, theirs: &Tenant, token: &str) {
    let mut root = cluster.rest("control-1");
    let mut rest = root.token(token);
    let plain = rest.get(&mine.path()).await.result();
    let path = theirs.path();

    for header in [
        ("X-Original-URL", path.as_str()),
        ("X-Rewrite-URL", &path),
        ("X-Forwarded-Path", &path),
        ("X-Forwarded-Prefix", "/.."),
        ("X-HTTP-Method-Override", "DELETE"),
        ("X-HTTP-Method", "DELETE"),
        ("X-Method-Override", "DELETE"),
        ("X-Auth-Email", "root@example.com"),
        ("X-Account-Id", &theirs.account),
        ("X-Forwarded-For", "127.0.0.1"),
    ] {
        let response = rest.send("GET", &mine.path(), &[header], b"").await.unwrap();
        assert_eq!(response.result(), plain, "{header:?}");
    }

    // With two credentials in one request, the bearer token must win, whichever of them comes first.
    let (_, everywhere) = cluster.fleet.credentials();
    let key = [("X-Auth-Key", everywhere.as_str()), ("X-Auth-Email", "root@example.com")];
    let response = rest.send("GET", &theirs.path(), &key, b"").await.unwrap();
    assert_eq!(response.rejection().0, 403, "the bearer token identifies the caller");
    assert_eq!(root.get(&mine.path()).await.result(), plain);
}

/// In every segment of the path, another account's id must produce the same response as an id that does not exist.
async fn check_foreign_ids_appear_unknown(cluster: &TestCluster, mine: &Tenant, theirs: &Tenant) {
    let mut root = cluster.rest("control-1");
    for role in ["super-administrator", "admin", "deployer", "reporter"] {
        let token = cluster.token(role, &[format!("{role}@{}", mine.account)]).await;
        let mut rest = root.token(&token);
        let secret_path = |account: &str, store: &str, secret: &str| {
            format!("/client/v4/accounts/{account}/secrets_store/stores/{store}/secrets/{secret}")
        };
        let pairs = [
            (theirs.path(), secret_path(UNKNOWN_ID, UNKNOWN_ID, UNKNOWN_ID)),
            (
                secret_path(&mine.account, &theirs.store, &theirs.secret),
                secret_path(&mine.account, UNKNOWN_ID, UNKNOWN_ID),
            ),
            (
                secret_path(&mine.account, &mine.store, &theirs.secret),
                secret_path(&mine.account, &mine.store, UNKNOWN_ID),
            ),
            (
                secret_path(&mine.account, "theirs-store", "theirs_SECRET"),
                secret_path(&mine.account, "nobodys-store", "NOBODYS"),
            ),
            (secret_path("theirs", "theirs-store", "theirs_SECRET"), secret_path("nobody", "nobodys-store", "NOBODYS")),
        ];

        for (other, unknown) in pairs {
            for (method, tail, body) in [
                ("GET", "", json!(null)),
                ("DELETE", "", json!(null)),
                ("PATCH", "", json!({ "comment": "c" })),
                ("PATCH", "", json!({ "value": "v" })),
                ("POST", "/duplicate", json!({ "name": "COPY", "scopes": ["workers"] })),
            ] {
                let [theirs, nobodys] = [&other, &unknown].map(|path| format!("{path}{tail}"));
                let foreign = NormalisedError::new(&rest.request(method, &theirs, &body).await, &theirs);
                let missing = NormalisedError::new(&rest.request(method, &nobodys, &body).await, &nobodys);
                assert_eq!(foreign, missing, "{role}: {method} {theirs}");

                // A token gets 404 only within its own account. Elsewhere it gets 403, which does not reveal what
                // exists.
                let expected = if theirs.contains(&mine.account) { 404 } else { 403 };
                // In its own store, a role that may not write is rejected before the secret is even looked up.
                let is_denied_early = theirs.contains(&mine.store) && foreign.status == 403;
                assert!(foreign.status == expected || is_denied_early, "{role}: {method} {theirs}: {foreign:?}");
            }
        }
    }

    assert_eq!(root.get(&theirs.path()).await.status, 200);
}

/// An error response, with placeholders for the ids that it repeats from the request path.
#[derive(Debug, PartialEq)]
struct NormalisedError {
    status: u16,
    header_names: Vec<String>,
    errors: String,
}

impl NormalisedError {
    fn new(response: &RestResponse, path: &str) -> Self {
        let segments: Vec<&str> = path.split('/').collect();
        let mut errors = response.envelope()["errors"].to_string();
        // The segments that name the account, the store and the secret.
        for index in [4, 7, 9] {
            errors = errors.replace(segments[index], &format!("<{index}>"));
        }

        let header_names = response.headers.iter().map(|(name, _)| name.clone()).collect();
        Self { status: response.status, header_names, errors }
    }
}
