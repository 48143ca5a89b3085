// Usage: write STORE NAME. Creates or updates a secret with each line of stdin.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/google/uuid"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	_ "google.golang.org/grpc/health"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	pb "writer/cinnabar/v1"
)

var token = strings.TrimSpace(string(must(os.ReadFile(os.Getenv("TOKEN_FILE")))))

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func connect(addresses string) *grpc.ClientConn {
	nodes, state := manual.NewBuilderWithScheme("cinnabar"), resolver.State{}
	for _, address := range strings.Split(addresses, ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	nodes.InitialState(state)
	tls := must(credentials.NewClientTLSFromFile(os.Getenv("CA_FILE"), ""))
	config := `{"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": ""}}`
	return must(grpc.Dial("cinnabar:///control.cinnabar.internal",
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second, PermitWithoutStream: true}),
		grpc.WithResolvers(nodes), grpc.WithTransportCredentials(tls), grpc.WithDefaultServiceConfig(config)))
}

// call retries for a minute. Every attempt has the same RequestId, so a write is applied once. It returns nil if the secret does not
// exist.
func call[Request, Reply any](method func(context.Context, Request, ...grpc.CallOption) (Reply, error), request Request) Reply {
	for end := time.Now().Add(time.Minute); ; {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		reply, err := method(metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token), request)
		cancel()
		if err == nil {
			return reply
		}
		code, delay := status.Code(err), 200*time.Millisecond
		reason, retry := code.String(), code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.Canceled
		for _, detail := range status.Convert(err).Details() {
			switch detail := detail.(type) {
			case *errdetails.ErrorInfo:
				reason = detail.Reason
			case *errdetails.RetryInfo:
				retry, delay = true, detail.RetryDelay.AsDuration()
			}
		}
		if reason == "NO_SECRET" {
			return reply
		}
		if !retry || time.Now().After(end) {
			log.Fatalf("%s: %s", reason, status.Convert(err).Message())
		}
		time.Sleep(delay)
	}
}

func main() {
	connection := connect(os.Getenv("CONTROL"))
	secrets, receipts := pb.NewSecretsClient(connection), pb.NewReceiptsClient(connection)
	store, lines := &pb.StoreRef{Store: os.Args[1]}, bufio.NewScanner(os.Stdin)
	secret := &pb.SecretRef{Store: os.Args[1], Secret: os.Args[2]}
	var expected *uint64
	var receipt *pb.Receipt
	version, isStaged := uint64(0), false

	for must(lines.Scan(), lines.Err()) {
		update := &pb.SetValueRequest{Secret: secret, Value: lines.Bytes(), ExpectVersion: expected, RequestId: uuid.NewString()}
		if reply := call(secrets.SetValue, update); reply != nil {
			version, receipt, isStaged = reply.Version, reply.Receipt, reply.Rollout != nil
		} else {
			first := []*pb.NewSecret{{Name: secret.Secret, Value: lines.Bytes()}}
			created := call(secrets.Create, &pb.CreateSecretsRequest{Store: store, Secrets: first, RequestId: uuid.NewString()})
			version, receipt = created.Secrets[0].CurrentVersion, created.Receipt
		}
		expected = &version
	}

	if receipt == nil {
		log.Fatal("stdin is empty")
	}
	if isStaged {
		log.Fatalf("version %d is being rolled out in stages, so the old value is still in use", version)
	}
	for attempt := 0; attempt < 6; attempt++ {
		live := call(receipts.WaitLive, &pb.WaitLiveRequest{Position: receipt.Position, Store: store, DeadlineMs: 5000})
		if live.EdgesLive >= live.EdgesKnown && live.ControlsUnheard == 0 {
			fmt.Printf("version %d is live on %d edges\n", version, live.EdgesLive)
			return
		}
	}
	log.Fatalf("version %d is saved, but has not reached every edge", version)
}
