package cinnabar

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	// A frozen server still accepts connections, but does not finish the TLS handshake.
	connectTimeout  = 3 * time.Second
	responseTimeout = 15 * time.Second
)

var (
	transientStatuses = []int{429, 502, 503, 504}
	tokenForm         = regexp.MustCompile(`^[!-~]+$`)
	firstDirectory, _ = os.Getwd()
)

// Error is a failed call. It never contains a value or a token.
type Error struct {
	Message string
	// Kind and Reason are stable names to match on.
	Kind, Reason string
	Arguments    map[string]string
	// Position is set if a write was committed, and only the wait for it has failed.
	Position string `json:"-"`

	remedy remedy
	cause  error
	// No server has received the request.
	unsent bool
}

func (e *Error) Error() string { return "cinnabar: " + e.Message }

// Unwrap returns the context's error, if that has ended the call.
func (e *Error) Unwrap() error { return e.cause }

// A remedy says what may help after an error.
type remedy int

const (
	nothing remedy = iota
	anotherServer
	waiting
)

func invalid(format string, arguments ...any) *Error {
	return &Error{Message: fmt.Sprintf(format, arguments...), Kind: "invalid_argument"}
}

// readSetting also takes the other names that `cinnabar context exec` gives its settings, which only the libraries read.
func readSetting(variable string) string {
	return cmp.Or(os.Getenv(variable), os.Getenv(strings.Replace(variable, "_", "_CONTEXT_", 1)))
}

// resolvePath keeps the meaning of a relative path when the program changes its directory.
func resolvePath(path string) string {
	if now, _ := os.Getwd(); filepath.IsAbs(path) || now == firstDirectory {
		return path
	}
	return filepath.Join(firstDirectory, path)
}

// readToken returns the token in the file that variable with _FILE names, or else text.
func readToken(variable, text string) (string, *Error) {
	if os.Getenv(variable+"_FILE") != "" {
		variable += "_FILE"
		content, err := readFileIn(variable)
		if err != nil {
			return "", err
		}
		text = string(content)
	} else if text == "" {
		return "", nil
	}

	token := strings.TrimSpace(strings.TrimPrefix(text, "\ufeff"))
	if !tokenForm.MatchString(token) {
		return "", invalid("%s must give a token and nothing else, in ASCII or UTF-8", variable)
	}
	return token, nil
}

// readFileIn leaves the path out of its error, because the variable may hold the token itself by mistake.
func readFileIn(variable string) ([]byte, *Error) {
	content, err := os.ReadFile(resolvePath(readSetting(variable)))
	if err != nil {
		return nil, invalid("set %s to a readable file (%v)", variable, errors.Unwrap(err))
	}
	return content, nil
}

func choosePause(failures int) time.Duration {
	longest := min(50*time.Millisecond<<min(failures, 6), 2*time.Second)
	return longest/2 + rand.N(longest/2)
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(pause):
	}
	return ctx.Err() == nil
}

// servers sends HTTP requests to one of several servers, and fails over between them.
type servers struct {
	// Each is HOST:PORT, unless there is only the path of a socket.
	addresses []string
	isLocal   bool
	tlsName   string
	// What may help after a server has rejected a request.
	rejection remedy
	current   atomic.Int64
	transport atomic.Pointer[transport]
}

// A transport keeps the connections that were verified with one CA bundle.
type transport struct {
	*http.Transport
	authorities []byte
}

type request struct {
	path    string
	header  http.Header
	body    []byte
	timeout time.Duration
}

func parseAddresses(variable, prefix string) ([]string, *Error) {
	form := regexp.MustCompile(`^` + prefix + `((?:\[[0-9a-fA-F:.]+\]|[\w.-]+):\d{1,5})/?$`)
	addresses := strings.Fields(strings.ReplaceAll(readSetting(variable), ",", " "))
	if len(addresses) == 0 || slices.ContainsFunc(addresses, func(address string) bool { return !form.MatchString(address) }) {
		return nil, invalid("set %s to %sHOST:PORT, and separate several with commas", variable, prefix)
	}
	for i, address := range addresses {
		addresses[i] = form.FindStringSubmatch(address)[1]
	}
	return addresses, nil
}

// retry repeats send until it succeeds, no server can help, or the context ends.
func (s *servers) retry(ctx context.Context, send func() *Error) *Error {
	count := len(s.addresses)
	for failures, hopeless, unsent := 1, 0, true; ; failures++ {
		err := send()
		if err == nil || err.remedy == nothing {
			return err
		}
		unsent = unsent && err.unsent
		err.unsent = unsent
		if hopeless++; err.remedy == waiting {
			hopeless = 0
		}

		var pause time.Duration
		if failures%count == 0 {
			pause = choosePause(failures / count)
		}
		if hopeless == count || !sleep(ctx, pause) {
			err.cause = ctx.Err()
			return err
		}
	}
}

// send makes one attempt, and moves on to the next server if this one is to blame. The caller closes nothing.
func (s *servers) send(ctx context.Context, r request, reply any) (*http.Response, *Error) {
	index := s.current.Load()
	response, err := s.exchange(ctx, s.addresses[index], r, reply)
	if err != nil && err.remedy != nothing {
		s.current.CompareAndSwap(index, (index+1)%int64(len(s.addresses)))
	}
	return response, err
}

func (s *servers) exchange(ctx context.Context, address string, r request, reply any) (*http.Response, *Error) {
	connections, failure := s.findTransport()
	if failure != nil {
		return nil, failure
	}
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	var isConnected atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { isConnected.Store(true) }})

	method, origin := http.MethodGet, "https://"+address
	if r.body != nil {
		method = http.MethodPost
	}
	if s.isLocal {
		origin = "http://edge"
	}
	outgoing, err := http.NewRequestWithContext(ctx, method, origin+r.path, bytes.NewReader(r.body))
	if err != nil {
		return nil, invalid("%s is not an address", address)
	}
	outgoing.Header = r.header

	var content []byte
	response, err := connections.RoundTrip(outgoing)
	if err == nil {
		content, err = io.ReadAll(response.Body)
		err = errors.Join(err, response.Body.Close())
	}
	if err != nil {
		failure := &Error{Message: fmt.Sprintf("%s: %v", address, err), Kind: "unavailable", remedy: waiting, unsent: !isConnected.Load()}
		if errors.As(err, new(*tls.CertificateVerificationError)) || errors.Is(err, fs.ErrPermission) {
			failure.remedy = anotherServer
		}
		return nil, failure
	}

	if response.StatusCode == http.StatusNotModified || response.StatusCode == http.StatusOK && json.Unmarshal(content, reply) == nil {
		return response, nil
	}
	return nil, s.parseError(address, response.StatusCode, content)
}

func (s *servers) parseError(address string, status int, content []byte) *Error {
	var body struct{ Error Error }
	failure := &body.Error
	if json.Unmarshal(content, &body) == nil && failure.Kind != "" {
		failure.Message, failure.remedy = address+": "+failure.Message, s.rejection
	} else {
		message := fmt.Sprintf("%s sent status %d: it is the wrong kind of server, or older than 0.5", address, status)
		failure = &Error{Message: message, Kind: "unsupported", remedy: anotherServer}
	}
	if slices.Contains(transientStatuses, status) {
		failure.remedy = waiting
	}
	return failure
}

// findTransport reads the CA file each time, because the cluster may have rotated its CA.
func (s *servers) findTransport() (*transport, *Error) {
	var authorities []byte
	var err *Error
	if !s.isLocal {
		if authorities, err = readFileIn("CINNABAR_CA_FILE"); err != nil {
			return nil, err
		}
	}
	if known := s.transport.Load(); known != nil && bytes.Equal(known.authorities, authorities) {
		return known, nil
	}

	dialer := &net.Dialer{Timeout: connectTimeout}
	made := &transport{&http.Transport{DialContext: dialer.DialContext, IdleConnTimeout: time.Minute, MaxIdleConnsPerHost: 64}, authorities}
	if s.isLocal {
		made.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return dialer.DialContext(ctx, "unix", resolvePath(s.addresses[0]))
		}
	} else if err = made.configureTLS(s.tlsName); err != nil {
		return nil, err
	}
	s.transport.Store(made)
	return made, nil
}

func (t *transport) configureTLS(name string) *Error {
	t.TLSHandshakeTimeout = connectTimeout
	t.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool(), ServerName: name, MinVersion: tls.VersionTLS13}
	if !t.TLSClientConfig.RootCAs.AppendCertsFromPEM(bytes.TrimPrefix(t.authorities, []byte("\ufeff"))) {
		return invalid("set CINNABAR_CA_FILE to a file with the output of `cinnabar cluster ca export`")
	}

	if text := readSetting("CINNABAR_PROXY"); text != "" && text != "none" {
		proxy, err := url.Parse(text)
		if err != nil || proxy.Scheme != "http" {
			return invalid("set CINNABAR_PROXY to http://[USER:PASSWORD@]HOST:PORT")
		}
		t.Proxy = http.ProxyURL(proxy)
	}
	return nil
}
