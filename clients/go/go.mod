module cinnabar-client

go 1.24
