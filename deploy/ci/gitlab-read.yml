# Runs tests with an app's secrets. Copy this job to .gitlab-ci.yml. The runner needs Linux, `cinnabar` on its PATH, and a route to an edge.
# No token is stored: the job reads with its GitLab OIDC token (docs/guides/ci.md). GitLab cannot mask values that a job fetches, so never
# print them.
#
# One-time setup: let the branch main read the app `shop-ci`. For self-managed GitLab, add --url to the first command:
#   cinnabar issuer create gitlab
#   cinnabar issuer rule create gitlab/tests --claim project_id=ID --claim ref_path=refs/heads/main --consumer shop-ci --wait
#
# Set these in the project's CI/CD variables:
#   CINNABAR_EDGE              one or more https://HOST:PORT, separated by commas
#   CINNABAR_CA_FILE           type File: the cluster's CA certificate (`cinnabar cluster ca export`)
#   CINNABAR_LOOKUP_AUDIENCE   the text after `lookup` in `cinnabar issuer audiences`
test:
  tags: [cinnabar]
  rules:
    - if: $CI_COMMIT_BRANCH == "main"
  # The token lasts as long as the job's timeout, and edges reject tokens that last more than one hour.
  timeout: 55m
  id_tokens:
    CINNABAR_CONSUMER_TOKEN:
      aud: $CINNABAR_LOOKUP_AUDIENCE
  script:
    - npm ci
    - cinnabar exec shop-ci -- npm test
