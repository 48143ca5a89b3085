//! Runs the examples from Cloudflare's guides that use secrets in Worker code, combined in one deployed
//! script. A proxy mocks the services that they call, so no request leaves this machine.

use std::{net::SocketAddr, sync::Arc};

use serde_json::{Value, json};
use tests::{
    clients::{Wrangler, workerd},
    process::{Fleet, Runner},
    support::api::{TestCluster, run_wrangler},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

use super::workers::project;

/// Each example is served at `/<name>`. `Binding` is the type of a secret in `env`.
const API: &str = r#"
interface Binding { get(): Promise<string> }
interface Env {
  OLD_KEY: Binding; NEW_KEY: Binding; UNBOUND?: Binding; DATABASE: Binding; HMAC: Binding; open_AI_key: Binding;
  AUTH: { fetch: typeof fetch };
}
type Example = (request: Request, env: Env, ctx: ExecutionContext) => Promise<Response>;

const bearer = (key: string) => ({ headers: { Authorization: `Bearer ${key}` } });

async function withFallback(primary: Binding, fallback?: Binding): Promise<string> {
  try {
    return await primary.get();
  } catch (error) {
    if (!fallback) throw error;
    return await fallback.get();
  }
}

async function all(secrets: Record<string, Binding>): Promise<Record<string, string>> {
  return Object.fromEntries(
    await Promise.all(Object.entries(secrets).map(async ([name, secret]) => [name, await secret.get()])));
}

async function sign(text: string, secret: string): Promise<string> {
  const bytes = new TextEncoder();
  const key = await crypto.subtle.importKey(
    "raw", bytes.encode(secret), { name: "HMAC", hash: "SHA-256" }, false, ["sign"]);
  return btoa(String.fromCharCode(...new Uint8Array(await crypto.subtle.sign("HMAC", key, bytes.encode(text)))));
}

const examples: Record<string, Example> = {
  basic: async (_, env) => fetch("https://api.example.com/data", bearer(await env.NEW_KEY.get())),
  parallel: async (_, env) => {
    const [one, other] = await Promise.all([env.OLD_KEY.get(), env.NEW_KEY.get()]);
    const answers = await Promise.all(
      [fetch("https://a.example.com/", bearer(one)), fetch("https://b.example.com/", bearer(other))]);
    return Response.json(answers.map((answer) => answer.status));
  },
  connection: async (_, env) => {
    const { hostname, username, password, pathname } = new URL(await env.DATABASE.get());
    return Response.json({ hostname, username, password, database: pathname.slice(1) });
  },
  signed: async (request, env) => Response.json({ signature: await sign(await request.text(), await env.HMAC.get()) }),
  rotation: async (_, env) => {
    let answer = await fetch("https://api.example.com/data", bearer(await env.OLD_KEY.get()));
    if (!answer.ok && env.NEW_KEY)
      answer = await fetch("https://api.example.com/data", bearer(await env.NEW_KEY.get()));
    return answer;
  },
  helpers: async (_, env) => {
    const missing = { get: async () => { throw new Error("not there"); } };
    return Response.json(
      { chosen: await withFallback(missing, env.NEW_KEY), ...(await all({ old: env.OLD_KEY })),
        unbound: env.UNBOUND === undefined });
  },
  audited: async (_, env, ctx) => {
    const key = await env.NEW_KEY.get();
    ctx.waitUntil(
      fetch("https://logging.example.com/log", { method: "POST", body: JSON.stringify({ event: "secret_used" }) }));
    return Response.json({ length: key.length });
  },
  service: async (_, env) => env.AUTH.fetch("https://auth/sign"),
  ai: async (_, env) => fetch("https://gateway.example.com/v1/team/gateway/openai/chat/completions", {
    method: "POST",
    headers: { Authorization: `Bearer ${await env.open_AI_key.get()}`, "Content-Type": "application/json" },
    body: JSON.stringify({ model: "small", messages: [{ role: "user", content: "hello" }] }),
  }),
};

export default {
  fetch(request: Request, env: Env, ctx: ExecutionContext): Promise<Response> {
    return examples[new URL(request.url).pathname.slice(1)](request, env, ctx);
  },
};
"#;

/// A second Worker, the only one allowed to read `JWT_SECRET`.
const AUTH: &str = r#"
export default {
  async fetch(_: Request, env: { JWT_SECRET: { get(): Promise<string> } }): Promise<Response> {
    return Response.json({ signedWith: await env.JWT_SECRET.get() });
  },
};
"#;

const SECRETS: [(&str, &str); 6] = [
    ("OLD_KEY", "old"),
    ("NEW_KEY", "new"),
    ("DATABASE", "postgres://app:pa55@db.internal/orders"),
    ("HMAC", "key"),
    ("OPENAI", "sk-1"),
    ("JWT_SECRET", "of-auth-alone"),
];

/// Starts a proxy that responds for every host. It echoes the request, and rejects the old key with status 401.
async fn start_mock_proxy() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(echo_request(stream));
        }
    });
    address
}

async fn echo_request(stream: TcpStream) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let mut head = Vec::new();
    let mut length = 0;
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).await?;
        if line.trim().is_empty() {
            break;
        }
        if let Some((name, value)) = line.split_once(':')
            && name.eq_ignore_ascii_case("content-length")
        {
            length = value.trim().parse().unwrap();
        }
        head.push(line.trim().to_owned());
    }

    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;

    let authorization = head
        .iter()
        .find(|line| line.to_ascii_lowercase().starts_with("authorization:"))
        .map(|line| line[14..].trim().to_owned());
    let status = if authorization.as_deref() == Some("Bearer old") { "401 Unauthorized" } else { "200 OK" };
    let echoed =
        json!({ "asked": head[0], "shown": authorization, "body": String::from_utf8_lossy(&body) }).to_string();
    let head = format!(
        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        echoed.len()
    );
    stream.write_all(format!("{head}{echoed}").as_bytes()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_cloudflare_examples_run_in_deployed_worker() {
    const NEW: Wrangler = Wrangler::New;
    let cluster = Arc::new(TestCluster::new(1).await);
    let token = cluster.token("team", &[format!("super-administrator@{}", Fleet::ACCOUNT)]).await;
    let user = cluster.user("team", &token, Some(Fleet::ACCOUNT));
    for (name, value) in SECRETS {
        cluster.fleet.operator().try_create(name, value.as_bytes()).await.unwrap();
    }

    let deploy = async |worker: &str, script: &str, secrets: &[(&str, &str)], extra_config: &str| {
        let secret = |(binding, name): &(&str, &str)| {
            format!(r#"{{ binding = "{binding}", store_id = "default", secret_name = "{name}" }}"#)
        };
        let secrets = secrets.iter().map(secret).collect::<Vec<_>>().join(", ");
        let config = format!(
            "name = \"{worker}\"\nmain = \"{worker}.ts\"\ncompatibility_date = \"2025-09-01\"\n\
             secrets_store_secrets = [{secrets}]\n{extra_config}"
        );
        project(&user, &config, &[(&format!("{worker}.ts"), script)]);
        run_wrangler(NEW, &user, "", &["deploy"]).await;
    };

    deploy("auth", AUTH, &[("JWT_SECRET", "JWT_SECRET")], "").await;
    let bound = [
        ("OLD_KEY", "OLD_KEY"),
        ("NEW_KEY", "NEW_KEY"),
        ("DATABASE", "DATABASE"),
        ("HMAC", "HMAC"),
        ("open_AI_key", "OPENAI"),
    ];
    let extra_config = "services = [{ binding = \"AUTH\", service = \"auth\" }]\n\
         routes = [{ pattern = \"api.test/*\", zone_name = \"api.test\" }]\n";
    deploy("api", API, &bound, extra_config).await;

    let proxy = format!("proxy = \"{}\"\n", start_mock_proxy().await);
    let runner = Runner::start(&cluster.fleet, "edge-1", &workerd(), &proxy).await;
    runner.until_responds("api.test", "/parallel", "[401,200]").await;

    let mut visitor = runner.connect("api.test").await;
    let mut run_example = async |example: &str, body: &str| {
        let response = visitor.request(&format!("/{example}"), &[], body).await;
        serde_json::from_str::<Value>(&response.body)
            .unwrap_or_else(|error| panic!("{example}: {error}: {response:?}\n{}", runner.log()))
    };

    let request_line = "GET https://api.example.com/data HTTP/1.1";
    assert_eq!(run_example("basic", "").await, json!({ "asked": request_line, "shown": "Bearer new", "body": "" }));
    let database = json!({ "hostname": "db.internal", "username": "app", "password": "pa55", "database": "orders" });
    assert_eq!(run_example("connection", "").await, database);
    // The HMAC-SHA-256 of "text" under the key "key".
    assert_eq!(
        run_example("signed", "text").await,
        json!({ "signature": "avqQRqlXnK0UOjhMG1ZLmiUNJ9b2pj+fIL86dZTJ4sY=" })
    );
    assert_eq!(run_example("rotation", "").await["shown"], "Bearer new");
    assert_eq!(run_example("helpers", "").await, json!({ "chosen": "new", "old": "old", "unbound": true }));
    assert_eq!(run_example("audited", "").await, json!({ "length": 3 }));
    assert_eq!(run_example("service", "").await, json!({ "signedWith": "of-auth-alone" }));

    let completion = run_example("ai", "").await;
    assert_eq!(completion["shown"], "Bearer sk-1");
    assert!(completion["body"].as_str().unwrap().contains("hello"), "{completion}");
}
