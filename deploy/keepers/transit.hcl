# All that the keeper `transit` needs, for the key `cinnabar` in the mount `transit`. Without "create", the token cannot make a key.
path "transit/encrypt/cinnabar" { capabilities = ["update"] }
path "transit/decrypt/cinnabar" { capabilities = ["update"] }
# This shows that the key exists, but not the key.
path "transit/keys/cinnabar" { capabilities = ["read"] }
path "auth/token/renew-self" { capabilities = ["update"] }
