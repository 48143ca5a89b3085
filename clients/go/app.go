// Package cinnabar reads, follows and writes the secrets of an app in a Cinnabar cluster.
//
//	app, err := cinnabar.Load(ctx)
//	app.OnChange(reconnect)
//	_, err = cinnabar.Write(ctx, "shop", map[string]string{"DB_USER": user, "DB_PASSWORD": password})
//
// The settings come from the environment variables that the cinnabar command reads. Messages go to the default logger of log/slog.
package cinnabar

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"hash/crc32"
	"iter"
	"log/slog"
	"maps"
	"net/http"
	"net/url"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	defaultSocket = "/run/cinnabar/edge.sock"
	loadTimeout   = 10 * time.Second
	// More would not fit into a URL.
	outdatedNamesMax = 20
)

var loads atomic.Uint32

// Values holds an app's variables at one moment. They never change, and printing them shows only their names.
type Values struct {
	// The pointer keeps fmt from printing the map where it cannot call Format, as in an unexported field.
	all           *map[string]string
	etag          string
	hasCandidates bool
}

// Lookup returns a variable's value, which may be binary, and whether the app has it.
func (v Values) Lookup(name string) (string, bool) {
	value, found := (*v.all)[name]
	return value, found
}

// Get returns a variable's value. Like [os.Getenv], it returns "" if there is none.
func (v Values) Get(name string) string { return (*v.all)[name] }

// All iterates over the names and values.
func (v Values) All() iter.Seq2[string, string] { return maps.All(*v.all) }

// Format hides the values.
func (v Values) Format(state fmt.State, _ rune) {
	_, _ = fmt.Fprintf(state, "cinnabar.Values%v", slices.Sorted(maps.Keys(*v.all)))
}

type variablesReply struct {
	Variables  map[string]string
	Base64     map[string][]byte
	Candidates []string
	Skipped    map[string]string
}

func (r *variablesReply) toValues(etag string) Values {
	all := maps.Collect(maps.All(r.Variables))
	for name, value := range r.Base64 {
		all[name] = string(value)
	}
	return Values{&all, etag, len(r.Candidates) > 0}
}

type subscriber struct {
	callback func(Values) error
	// Where it was registered.
	place string
	// The last values that it was given, and how it failed with them.
	values  Values
	failure string
}

// App holds an app's variables, which a goroutine keeps up to date. Reading one makes no call.
type App struct {
	edges          *servers
	path, instance string
	stop           context.CancelFunc
	loaded         Values
	values         atomic.Pointer[Values]
	// The edge recognises a crash loop by this number, which is the same for each start.
	program uint32

	// Held while callbacks run.
	turn        sync.Mutex
	subscribers []*subscriber
	// Callbacks that wait for the turn, so that a callback can register another.
	addedLock sync.Mutex
	added     []*subscriber

	hasCallbacks atomic.Bool

	// What the program has read: its last snapshot, and where it has read single values.
	readLock sync.Mutex
	taken    Values
	read     map[string]Values

	// Only the goroutine that follows changes uses this.
	skipped map[string]string
}

// Load reads the variables of the caller's app from an edge, and follows their changes until [App.Close].
// While the edge is unavailable, it retries until the context's deadline, or else for 10 seconds.
func Load(ctx context.Context) (*App, error) { return LoadApp(ctx, "") }

// LoadApp is like [Load], for a user who may read several apps.
func LoadApp(ctx context.Context, name string) (*App, error) {
	app, err := prepare(name)
	if err != nil {
		return nil, err
	}
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, loadTimeout)
		defer cancel()
	}

	var reply variablesReply
	var response *http.Response
	err = app.edges.retry(ctx, func() (err *Error) {
		response, err = app.ask(ctx, url.Values{"using": {""}}, "", connectTimeout, &reply)
		return err
	})
	if err != nil {
		return nil, err
	}

	app.loaded = reply.toValues(response.Header.Get("ETag"))
	app.values.Store(&app.loaded)
	app.taken, app.read = Values{all: new(map[string]string)}, map[string]Values{}
	app.warnOfSkipped(reply.Skipped)
	background, stop := context.WithCancel(context.Background())
	app.stop = stop
	go app.follow(background, response.Header.Get("Cinnabar-Position"))
	return app, nil
}

func prepare(name string) (*App, *Error) {
	host, _ := os.Hostname()
	app := &App{path: "/v1", instance: url.PathEscape(host) + "#" + strings.ToLower(rand.Text()[:6])}
	app.program = crc32.ChecksumIEEE(fmt.Append(nil, os.Args, loads.Add(1)))
	if account := readSetting("CINNABAR_ACCOUNT"); account != "" {
		app.path += "/accounts/" + url.PathEscape(account)
	}
	if name != "" && !strings.Contains(name, "/") {
		name = "worker/" + name
	}
	if name != "" {
		app.path += "/consumers/" + url.PathEscape(name)
	}

	edge := cmp.Or(os.Getenv("CINNABAR_EDGE"), defaultSocket)
	isLocal := strings.Contains(edge, "/") && !strings.Contains(edge, "://")
	app.edges = &servers{addresses: []string{edge}, isLocal: isLocal, rejection: anotherServer}
	var err *Error
	if !app.edges.isLocal {
		app.edges.addresses, err = parseAddresses("CINNABAR_EDGE", "https://")
	}
	return app, err
}

// Snapshot returns all variables at one moment. Use it for values that belong together, such as a user and a password.
func (a *App) Snapshot() Values {
	a.readLock.Lock()
	defer a.readLock.Unlock()
	a.taken = a.current()
	return a.taken
}

// Get returns a variable's value. Like [os.Getenv], it returns "" if there is none.
func (a *App) Get(name string) string {
	a.readLock.Lock()
	defer a.readLock.Unlock()
	values := a.current()
	value, exists := values.Lookup(name)
	_, wasTaken := a.taken.Lookup(name)
	if _, wasRead := a.read[name]; exists || wasTaken || wasRead {
		a.read[name] = values
	}
	return value
}

func (a *App) current() Values { return *a.values.Load() }

// OnChange calls callback with the new values after each change. The App itself has them only once all callbacks have returned.
//
// If a callback fails or panics during a rollout, the callbacks get the old values again, and the rollout is rolled back. Otherwise the
// new values apply anyway, and the edge reports this process as failing.
func (a *App) OnChange(callback func(Values) error) {
	// The program may have used any values since Load.
	a.subscribe(callback, a.loaded)
}

// Follow is like [App.OnChange], but first calls callback with the present values, and returns its error. If those values are being
// rolled out, that error also rolls them back.
func (a *App) Follow(callback func(Values) error) error {
	values := a.current()
	err := callback(values)
	if err == nil {
		a.subscribe(callback, values)
	} else if values.hasCandidates {
		query := url.Values{"using": {""}, "failure": {fmt.Sprintf("a callback returned %T at the start", err)}}
		if _, unsent := a.ask(context.Background(), query, values.etag, responseTimeout, &variablesReply{}); unsent != nil {
			slog.Warn("cinnabar: cannot report the failure: " + unsent.Message)
		}
	}
	return err
}

// Format shows only the names of the variables.
func (a *App) Format(state fmt.State, verb rune) { a.current().Format(state, verb) }

func (a *App) subscribe(callback func(Values) error, used Values) {
	_, file, line, _ := runtime.Caller(2)
	a.hasCallbacks.Store(true)
	a.addedLock.Lock()
	a.added = append(a.added, &subscriber{callback: callback, place: fmt.Sprintf("%s:%d", file, line), values: used})
	a.addedLock.Unlock()

	go func() {
		a.turn.Lock()
		defer a.turn.Unlock()
		a.notify(a.current(), false)
	}()
}

// Close stops following changes. A process need not call it before it exits.
func (a *App) Close() { a.stop() }

func (a *App) ask(ctx context.Context, query url.Values, received string, timeout time.Duration, reply any) (*http.Response, *Error) {
	token, err := readToken("CINNABAR_CONSUMER_TOKEN", os.Getenv("CINNABAR_CONSUMER_TOKEN"))
	if err != nil {
		return nil, err
	}
	if token != "" && !isForEdges(token, a.edges.isLocal) {
		return nil, &Error{Message: "the token was not sent: an edge takes a consumer token, or a JWT for lookups", Kind: "unauthenticated"}
	}

	header := http.Header{"Cinnabar-Reader": {"requests"}, "Cinnabar-Instance": {a.instance}}
	if token != "" {
		header.Set("Authorization", "Bearer "+token)
	}
	if received != "" {
		header.Set("If-None-Match", received)
	}
	query.Set("program", fmt.Sprint(a.program))
	return a.edges.send(ctx, request{a.path + "/variables?" + query.Encode(), header, nil, timeout}, reply)
}

// isForEdges is strict for an edge on another machine, which could replay any other credential elsewhere.
func isForEdges(token string, isLocal bool) bool {
	if isLocal || strings.HasPrefix(token, "cbc_") {
		return !strings.HasPrefix(token, "cbo_")
	}
	claims, _ := base64.RawURLEncoding.DecodeString(strings.Split(token+".", ".")[1])
	return bytes.Contains(claims, []byte(`:lookup"`))
}

func (a *App) follow(ctx context.Context, position string) {
	defer func() { a.edges.transport.Load().CloseIdleConnections() }()
	received, rejection, failures := a.loaded.etag, "", 0
	for ctx.Err() == nil {
		query := url.Values{"using": {a.current().etag}, "outdated": {a.listOutdated()}, "min_position": {position}}
		// After an error, ask without waiting, so that the recovery is logged at once.
		if failures == 0 {
			query.Set("wait", "10s")
		}
		if failure := cmp.Or(rejection, a.findFailure()); failure != "" {
			query.Set("failure", failure)
		}

		var reply variablesReply
		response, err := a.ask(ctx, query, received, responseTimeout, &reply)
		if err != nil {
			if failures++; failures == 1 && ctx.Err() == nil {
				slog.Warn("cinnabar: cannot follow the secrets, so the present values stay: " + err.Message)
			}
			sleep(ctx, choosePause(failures/len(a.edges.addresses)))
			continue
		}

		if failures > 0 {
			slog.Warn("cinnabar: following the secrets again")
		}
		failures, position = 0, response.Header.Get("Cinnabar-Position")
		if response.StatusCode == http.StatusOK {
			received = response.Header.Get("ETag")
			rejection = a.apply(&reply, received)
		}
	}
}

// listOutdated assumes that a program without a callback keeps each value that it has read, until it reads that name again.
func (a *App) listOutdated() string {
	if a.hasCallbacks.Load() {
		return ""
	}
	a.readLock.Lock()
	taken, held := a.taken, maps.Clone(a.read)
	a.readLock.Unlock()
	for name := range taken.All() {
		held[name] = cmp.Or(held[name], taken)
	}

	var names []string
	values := a.current()
	for name, from := range held {
		old, wasFound := from.Lookup(name)
		if now, found := values.Lookup(name); wasFound && (!found || now != old) {
			names = append(names, name)
		}
	}
	if len(names) > outdatedNamesMax {
		return "*"
	}
	return strings.Join(names, ",")
}

func (a *App) findFailure() string {
	a.turn.Lock()
	defer a.turn.Unlock()
	for _, one := range a.subscribers {
		if one.failure != "" {
			return one.failure
		}
	}
	return ""
}

// apply returns the failure if a callback has rejected the candidates of a rollout.
func (a *App) apply(reply *variablesReply, etag string) string {
	a.turn.Lock()
	defer a.turn.Unlock()
	a.warnOfSkipped(reply.Skipped)

	old, values := a.current(), reply.toValues(etag)
	// A name that gains a second source is skipped, and must not vanish from a running program.
	for name := range reply.Skipped {
		if value, found := old.Lookup(name); found {
			(*values.all)[name] = value
		}
	}
	isTrial := slices.ContainsFunc(reply.Candidates, func(name string) bool {
		before, found := old.Lookup(name)
		return !found || before != values.Get(name)
	})
	failure := a.notify(values, isTrial)
	if failure != "" {
		slog.Warn("cinnabar: keeping the old values, and rolling the new ones back")
		a.notify(old, false)
	} else {
		a.values.Store(&values)
	}
	return failure
}

// notify stops at the first failure of a trial, and returns it. The caller holds the turn.
func (a *App) notify(values Values, isTrial bool) string {
	a.addedLock.Lock()
	a.subscribers, a.added = append(a.subscribers, a.added...), nil
	a.addedLock.Unlock()

	for _, one := range a.subscribers {
		if maps.Equal(*one.values.all, *values.all) {
			continue
		}
		one.values, one.failure = values, one.run(values)
		if one.failure != "" {
			slog.Error("cinnabar: "+one.failure, "registered", one.place)
			if isTrial {
				return one.failure
			}
		}
	}
	return ""
}

// run leaves out the error's text, because that often has a value, such as a database's URL.
func (s *subscriber) run(values Values) (failure string) {
	defer func() {
		if recover() != nil {
			failure = "a callback panicked"
		}
	}()
	if err := s.callback(values); err != nil {
		return fmt.Sprintf("a callback returned %T", err)
	}
	return ""
}

func (a *App) warnOfSkipped(skipped map[string]string) {
	for name, reason := range skipped {
		if _, isKnown := a.skipped[name]; !isKnown {
			slog.Warn("cinnabar: " + name + " is not passed: " + reason)
		}
	}
	a.skipped = skipped
}
