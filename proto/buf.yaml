version: v2
modules:
  - path: .
    excludes: [cinnabar/internal]
lint:
  use: [BASIC]
breaking:
  # A deleted field's number and name must be reserved. A test checks that the changelog names what is deleted.
  use: [WIRE_JSON]
