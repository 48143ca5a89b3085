# shellcheck shell=bash
# Reads one password with Vault's CLI, Vault Agent, Ansible and OpenTofu. vault.rs runs this with the path of target/clients.
set -euxo pipefail
export PATH=$1/ecosystem/files/bin:$PATH PYTHONPATH=$1/python-ansible:$1/python-hvac LC_ALL=C.UTF-8 CHECKPOINT_DISABLE=1

vault status
vault write -address "$OTHER_EDGE" -field token auth/jwt/login role=shop jwt=@jwt | vault login -
[[ $(vault kv get -field password secret/shop/prod/db) == hunter2 && $(vault kv get -field password team/old/top) == hunter2 ]]
[[ $(vault kv list secret/shop) == *prod/* && $(vault kv metadata get -mount secret top) == *"Version 2"* ]]
[[ $(vault kv get secret/shop/none 2>&1) == "No value found"* ]]
[[ $(vault secrets list) == *legacy/* && $(vault token capabilities secret/data/shop/prod/db) == read ]]
rm .vault-token

cat >agent.hcl <<'END'
exit_after_auth = true
auto_auth {
  method "kubernetes" { config = { role = "shop", token_path = "jwt" } }
}
template {
  contents    = "{{ with secret \"secret/shop/prod/db\" }}{{ .Data.data.password }}{{ end }} {{ secrets \"secret/shop/prod\" }}"
  destination = "rendered"
}
template {
  contents    = "{{ with secret \"legacy/app/db\" }}{{ .Data.user }} {{ .Data.password }}{{ end }}"
  destination = "legacy"
}
END
timeout 60 vault agent -config agent.hcl
[[ $(<rendered) == "hunter2 [db]" && $(<legacy) == 'shop ab"c' ]]

lookup="lookup('community.hashi_vault.vault_kv2_get', 'shop/prod/db', auth_method='approle', role_id='shop', secret_id='$(<token)')"
python3 -m ansible adhoc localhost -m debug -a "{\"msg\": \"{{ $lookup.secret.password }}\"}" | grep '"msg": "hunter2"'

plugins=plugins/registry.opentofu.org/hashicorp/vault/5.9.0/linux_$(dpkg --print-architecture)
mkdir -p "$plugins"
find "$1/ecosystem/files" -type f -executable -name 'terraform-provider-vault*' -exec cp {} "$plugins" \; -quit
cat >main.tf <<'END'
provider "vault" { skip_child_token = true }
data "vault_kv_secret_v2" "db" {
  mount = "secret"
  name  = "shop/prod/db"
}
data "vault_generic_secret" "old" { path = "team/old/top" }
output "both" { value = nonsensitive("${data.vault_kv_secret_v2.db.data.password} ${data.vault_generic_secret.old.data.password}") }
END
tofu init -plugin-dir plugins
VAULT_TOKEN=$(<token) tofu apply -auto-approve
[[ $(tofu output -raw both) == "hunter2 hunter2" ]]
