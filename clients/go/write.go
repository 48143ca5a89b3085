package cinnabar

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"sync"
	"time"
)

const (
	// Every control node has this name in its certificate, and no edge can obtain it.
	controlName = "control.cinnabar.internal"
	patience    = time.Minute
	waitStep    = 5 * time.Second
	waitMargin  = 200 * time.Millisecond
	withheld    = "withheld"
)

var (
	clusters      sync.Map
	tokenLock     sync.Mutex
	operatorToken string
)

func init() { takeToken() }

// takeToken keeps the operator's token from child processes. They find a placeholder, so that they do not act with another token instead.
func takeToken() string {
	tokenLock.Lock()
	defer tokenLock.Unlock()
	if given := readSetting("CINNABAR_TOKEN"); operatorToken == "" || given != "" && given != withheld {
		operatorToken = given
	}
	for _, variable := range []string{"CINNABAR_TOKEN", "CINNABAR_CONTEXT_TOKEN"} {
		if os.Getenv(variable) != "" {
			_ = os.Setenv(variable, withheld)
		}
	}
	return operatorToken
}

// Put is a value with conditions or options. The fields are those of SecretPut in the API reference.
type Put struct {
	Name         string   `json:"name"`
	Value        []byte   `json:"base64,omitempty"`
	ETag         string   `json:"etag,omitempty"`
	MustNotExist bool     `json:"must_not_exist,omitempty"`
	AllowEmpty   bool     `json:"allow_empty,omitempty"`
	Plain        bool     `json:"plain,omitempty"`
	Comment      string   `json:"comment,omitempty"`
	BuiltFrom    []string `json:"built_from,omitempty"`
}

// Format hides the value.
func (p Put) Format(state fmt.State, _ rune) { _, _ = fmt.Fprintf(state, "cinnabar.Put(%s)", p.Name) }

// Change is a write with all its options.
type Change struct {
	App    string
	Put    []Put
	Delete []string
	// With Now, the write skips the app's default rollout plan.
	Now bool
	// With NoWait, Apply returns as soon as the write is committed.
	NoWait bool
}

// Written is the result of a write.
type Written struct {
	Position string
	// ETags has, for each name, the condition for your next write.
	ETags map[string]string
	// Staged is true if the values are being rolled out, and the write has not waited for that.
	Staged   bool
	Warnings []string
}

type position struct {
	Generation int    `json:"generation"`
	Revision   string `json:"revision"`
}

type writeReply struct {
	Secrets  []struct{ ID, Name, ETag string }
	Receipt  struct{ Position position }
	Rollout  *position
	Warnings []struct{ Message string }
}

// Write sets secrets of an app: all of them, or none. It returns once the values are promoted and live on every edge.
//
// It waits for a rollout as long as that runs, and for anything else up to a minute. The context can end it sooner.
func Write(ctx context.Context, app string, values map[string]string) (*Written, error) {
	change := Change{App: app}
	for name, value := range values {
		change.Put = append(change.Put, Put{Name: name, Value: []byte(value)})
	}
	return Apply(ctx, change)
}

// Apply is like [Write], with conditions, deletions and other options.
func Apply(ctx context.Context, change Change) (*Written, error) {
	store := map[string]string{"account": readSetting("CINNABAR_ACCOUNT"), "store": change.App}
	deletions := []map[string]string{}
	for _, name := range change.Delete {
		deletions = append(deletions, map[string]string{"name": name})
	}
	id := make([]byte, 16)
	_, _ = rand.Read(id)

	var reply writeReply
	puts := append([]Put{}, change.Put...)
	request := map[string]any{"store": store, "put": puts, "delete": deletions, "request_id": hex.EncodeToString(id)}
	if change.Now {
		request["plan"] = struct{}{}
	}
	if err := call(ctx, "/v1/write", request, &reply); err != nil {
		if err.unsent {
			err.Message = "the write was not sent: " + err.Message
		} else if err.remedy != nothing {
			err.Message = "the write may or may not have been applied: " + err.Message
		}
		return nil, err
	}

	committed := reply.Receipt.Position
	written := &Written{Position: fmt.Sprintf("%d.%s", committed.Generation, committed.Revision), ETags: map[string]string{}}
	for _, secret := range reply.Secrets {
		written.ETags[secret.Name] = secret.ETag
	}
	for _, warning := range reply.Warnings {
		written.Warnings = append(written.Warnings, warning.Message)
		slog.Warn("cinnabar: " + warning.Message)
	}
	if change.NoWait {
		written.Staged = reply.Rollout != nil
		return written, nil
	}

	wait := map[string]any{"store": store, "position": committed, "deadline_ms": waitStep.Milliseconds()}
	if reply.Rollout != nil {
		wait["rollout"] = reply.Rollout
	}
	var live struct{ ETags map[string]string }
	if err := waitUntilLive(ctx, wait, &live); err != nil {
		err.Position, err.Message = written.Position, "the write was committed, but the wait has failed: "+err.Message
		return nil, err
	}
	for _, secret := range reply.Secrets {
		written.ETags[secret.Name] = cmp.Or(live.ETags[secret.ID], secret.ETag)
	}
	return written, nil
}

func waitUntilLive(ctx context.Context, request map[string]any, reply any) *Error {
	_, isRollout := request["rollout"]
	end, isLimited := ctx.Deadline()
	deadline := time.Now().Add(patience)
	for {
		// The server's response says more than the context's end, so it must come first.
		if isLimited {
			request["deadline_ms"] = max(1, min(waitStep, time.Until(end)-waitMargin).Milliseconds())
		}
		err := call(ctx, "/v1/wait", request, reply)
		switch {
		case err == nil || ctx.Err() != nil || isLimited && time.Until(end) <= waitMargin:
			return err
		// A rollout outlasts an outage of the control plane.
		case err.Reason == "rollout_running" || isRollout && err.remedy == waiting:
			deadline = time.Now().Add(patience)
		case err.Reason != "committed_not_live" || time.Now().After(deadline):
			return err
		}
	}
}

func call(ctx context.Context, path string, message map[string]any, reply any) *Error {
	addresses, err := parseAddresses("CINNABAR_CONTROL", "")
	if err != nil {
		return err
	}
	known, _ := clusters.LoadOrStore(readSetting("CINNABAR_CONTROL"), &servers{addresses: addresses, tlsName: controlName})
	nodes := known.(*servers)
	// Strings, numbers and bytes always have a JSON form.
	body, _ := json.Marshal(message)

	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	return nodes.retry(ctx, func() *Error {
		token, err := readToken("CINNABAR_TOKEN", takeToken())
		if err != nil {
			return err
		}
		if token == "" {
			message := "set CINNABAR_TOKEN_FILE or CINNABAR_TOKEN, or run this under `cinnabar context exec`"
			return &Error{Message: message, Kind: "unauthenticated"}
		}
		if token == withheld {
			message := "a parent process has withheld CINNABAR_TOKEN: set CINNABAR_TOKEN_FILE instead"
			return &Error{Message: message, Kind: "unauthenticated"}
		}
		header := http.Header{"Authorization": {"Bearer " + token}, "Content-Type": {"application/json"}}
		_, err = nodes.send(ctx, request{path, header, body, responseTimeout}, reply)
		return err
	})
}
