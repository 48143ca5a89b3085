# Runs tests with an app's secrets. Copy this file to .github/workflows/. The runner needs Linux, `cinnabar` on its PATH, and a route to an
# edge. No token is stored: the job reads with its GitHub OIDC token, and values are masked in its log (docs/guides/ci.md).
#
# One-time setup: let this workflow on main read the app `shop-ci`. `gh api repos/OWNER/NAME --jq .id` shows the id:
#   cinnabar issuer create github
#   cinnabar issuer rule create github/tests --claim repository_id=ID --claim event_name=push --claim workflow_ref=OWNER/NAME/.github/workflows/github-read.yml@refs/heads/main --consumer shop-ci --wait
#
# Set these variables in the repository's settings:
#   CINNABAR_EDGE   one or more https://HOST:PORT, separated by commas
#   CINNABAR_CA     the cluster's CA certificate (`cinnabar cluster ca export`)
name: Tests

on:
  push:
    branches: [main]

permissions:
  contents: read
  id-token: write

jobs:
  test:
    runs-on: [self-hosted, cinnabar]
    env:
      CINNABAR_EDGE: ${{ vars.CINNABAR_EDGE }}
      CINNABAR_CA: ${{ vars.CINNABAR_CA }}
    steps:
      - uses: actions/checkout@v4

      - name: Install dependencies
        run: npm ci

      - name: Run the tests
        run: |
          printf '%s\n' "$CINNABAR_CA" >"$RUNNER_TEMP/cinnabar-ca.pem"
          cinnabar exec shop-ci --ca "$RUNNER_TEMP/cinnabar-ca.pem" -- npm test
