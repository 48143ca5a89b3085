# shellcheck shell=bash
# The steps of a test in libraries.rs.

for account in other shop; do
    printf %s "$CINNABAR_TOKEN" | "$BINARY" context add $account --control "$CINNABAR_CONTROL" --ca ca.pem --account $account
done
unset CINNABAR_TOKEN CINNABAR_CONTROL CINNABAR_CA_FILE
within() { "$BINARY" -c shop context exec -- "$@"; }

within "$BINARY" -c other app list | grep only-in-other
within env CINNABAR_TOKEN_FILE=python.token "$BINARY" app list 2>error && exit 1
grep 'unset one of them' error

# The etags of a write that was rolled out are conditions for the next.
within python3 -c '
import cinnabar_client as c
app = c.load()
etag = c.write("python", {"DB_USER": "one"}).etags["DB_USER"]
c.write("python", {"DB_USER": {"value": "two", "etag": etag}})
c.write("python", {"DB_USER": "now"}, delete=["DB_PASSWORD"], now=True)'
within node --input-type=module -e '
import { load, write } from "cinnabar-client";
(await load()).onChange(() => {});
const { etags } = await write("python", new Map([["DB_USER", "three"]]));
await write("python", { DB_USER: { value: "four", etag: etags.DB_USER } });
await write("python", { DB_PASSWORD: "new" });
await write("python", { DB_USER: "now" }, { delete: ["DB_PASSWORD"], now: true });'

within python3 -c '
import cinnabar_client, subprocess
subprocess.run(["python3", "driver.py", "python"], input=b"write child")' | grep 'has withheld'
for driver in 'python3 driver.py' 'node driver.mjs' ./go-driver; do
    echo write a | within env CINNABAR_CONTROL="$EDGE" sh -c "$driver go" | grep 'the write was not sent'
done
