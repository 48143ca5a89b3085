# Posts the plan for access.toml on each pull request, and applies it on merge (docs/guides/access-from-git.md). Copy this file to
# .github/workflows/ under this name, which its rules require.
# The runner needs `cinnabar` and `gh` on its PATH. No token is stored: each job logs in with its GitHub OIDC token.
# Use runners that are discarded after each job, because a pull request can run any code on them.
#
# Set these variables in the repository's settings:
#   CINNABAR_CONTROL   HOST:PORT of a control node
#   CINNABAR_CA        the cluster's CA certificate (`cinnabar cluster ca export`)
name: Access

on:
  pull_request:
    paths: [access.toml]
  push:
    branches: [main]
    paths: [access.toml]

jobs:
  plan:
    if: github.event_name == 'pull_request'
    runs-on: [self-hosted, cinnabar]
    permissions:
      contents: read
      id-token: write
      pull-requests: write
    env:
      CINNABAR_CONFIG: ${{ github.workspace }}/.cinnabar-ci/contexts.toml
    steps:
      - uses: actions/checkout@v4

      - name: Log in as the reviewer
        env:
          CINNABAR_CA: ${{ vars.CINNABAR_CA }}
          CINNABAR_CONTROL: ${{ vars.CINNABAR_CONTROL }}
        run: |
          rm -rf .cinnabar-ci
          printf '%s\n' "$CINNABAR_CA" | cinnabar context add ci --control "$CINNABAR_CONTROL" --ca - --no-token
          cinnabar login --oidc --rule access-plan

      # The indentation makes the plan a code block, whatever names it contains. A comment holds 65,536 characters.
      - name: Post the plan, or the errors
        env:
          GH_TOKEN: ${{ github.token }}
          PULL_REQUEST: ${{ github.event.number }}
        run: |
          status=0
          cinnabar apply -f access.toml --prune --dry-run --quiet >"$RUNNER_TEMP/plan" 2>&1 || status=$?
          cat "$RUNNER_TEMP/plan"
          awk '{ line = "    " $0; size += length(line) + 1 } size < 60000 { print line }
               END { if (size >= 60000) print "\nThe plan continues in the log of the job." }' "$RUNNER_TEMP/plan" |
            gh pr comment "$PULL_REQUEST" --body-file -
          exit "$status"

      - name: Remove credentials
        if: always()
        run: rm -rf .cinnabar-ci

  apply:
    if: github.event_name == 'push'
    runs-on: [self-hosted, cinnabar]
    concurrency: cinnabar-access
    permissions:
      contents: read
      id-token: write
    env:
      CINNABAR_CONFIG: ${{ github.workspace }}/.cinnabar-ci/contexts.toml
    steps:
      # Use the newest commit, so that repeating an old run does not bring back old access.
      - uses: actions/checkout@v4
        with:
          ref: main

      - name: Log in for 15 minutes
        env:
          CINNABAR_CA: ${{ vars.CINNABAR_CA }}
          CINNABAR_CONTROL: ${{ vars.CINNABAR_CONTROL }}
        run: |
          rm -rf .cinnabar-ci
          printf '%s\n' "$CINNABAR_CA" | cinnabar context add ci --control "$CINNABAR_CONTROL" --ca - --no-token
          cinnabar login --oidc --rule access-apply

      - name: Apply the file
        run: cinnabar apply -f access.toml --prune

      - name: Remove credentials
        if: always()
        run: rm -rf .cinnabar-ci
