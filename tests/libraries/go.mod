module driver

go 1.24

require cinnabar-client v0.0.0

replace cinnabar-client => ../../clients/go
