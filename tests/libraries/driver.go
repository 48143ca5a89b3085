// Drives the Go library for tests/clients/libraries.rs, which describes the commands.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"time"

	cinnabar "cinnabar-client"
)

var (
	app    *cinnabar.App
	prefix string
	// The child exits when this is closed.
	toChild io.Closer
)

func describe(values cinnabar.Values) string {
	return values.Get("DB_USER") + " " + values.Get("DB_PASSWORD")
}

func reconnect(values cinnabar.Values) error {
	fmt.Println(prefix + "changed " + describe(values))
	if strings.Contains(values.Get("DB_PASSWORD"), "bad") {
		time.Sleep(100 * time.Millisecond)
		return errors.New(values.Get("DB_PASSWORD"))
	}
	return nil
}

func watchValues() {
	for last := ""; ; time.Sleep(2 * time.Millisecond) {
		if now := describe(app.Snapshot()); now != last {
			last = now
			fmt.Println(prefix + "seen " + now)
		}
	}
}

func write(words []string) (any, error) {
	values := map[string]string{"DB_USER": "user-" + words[1], "DB_PASSWORD": "password-" + words[1]}
	count, _ := strconv.Atoi(words[2])
	size, _ := strconv.Atoi(words[3])
	for number := range count {
		values[fmt.Sprint("PAD_", number)] = strings.Repeat("\xff", size)
	}
	written, err := cinnabar.Write(context.Background(), os.Args[1], values)
	if err != nil {
		return nil, err
	}
	return len(written.ETags), nil
}

func run(words []string) (result any, err error) {
	switch words[0] {
	case "load":
		if app, err = cinnabar.Load(context.Background()); err != nil {
			return nil, err
		}
		go watchValues()
		return describe(app.Snapshot()), nil
	case "open":
		if app, err = cinnabar.Load(context.Background()); err != nil {
			return nil, err
		}
		return app.Get("DB_USER"), nil
	case "get":
		return app.Get("DB_USER"), nil
	case "write":
		return write(words)
	case "size":
		return len(app.Get(words[1])), nil
	case "follow":
		app.OnChange(reconnect)
	case "start":
		if app.Follow(reconnect) != nil {
			return "failed", nil
		}
		return "started", nil
	case "leave":
		err = os.Chdir("/")
	case "fork":
		child := exec.Command(os.Args[0])
		child.Stdout = os.Stdout
		if toChild, err = child.StdinPipe(); err == nil {
			err = child.Start()
		}
	}
	return fmt.Sprintf("%+v %#v", app, app.Snapshot()), err
}

func main() {
	if len(os.Args) == 1 {
		prefix = "child "
		_, _ = run([]string{"load"})
		app.OnChange(reconnect)
		fmt.Println(prefix + "token=" + inheritedToken())
		_, _ = io.Copy(io.Discard, os.Stdin)
		return
	}

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		result, err := run(append(strings.Fields(lines.Text()), "0", "0"))
		if failure := new(cinnabar.Error); errors.As(err, &failure) {
			result = strings.ToLower(fmt.Sprintf("error %s %s committed=%t %v", failure.Kind, failure.Reason, failure.Position != "", err))
		}
		fmt.Println("=", result)
	}
	if toChild != nil {
		_ = toChild.Close()
	}
}

// inheritedToken reads the environment with which this process started, because the library has changed it since.
func inheritedToken() string {
	initial, _ := os.ReadFile("/proc/self/environ")
	_, rest, _ := strings.Cut(string(initial), "CINNABAR_TOKEN=")
	token, _, _ := strings.Cut(rest, "\x00")
	return token
}
