// Usage: write STORE. Each line of stdin has a user and a password, which are written together.
package main

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/google/uuid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	_ "google.golang.org/grpc/health"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	pb "example/cinnabar/v1"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	nodes, state := manual.NewBuilderWithScheme("cinnabar"), resolver.State{}
	for _, address := range strings.Split(os.Getenv("CONTROL"), ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	nodes.InitialState(state)
	secrets := pb.NewSecretsClient(must(grpc.Dial("cinnabar:///control.cinnabar.internal", grpc.WithResolvers(nodes),
		grpc.WithDefaultServiceConfig(string(must(os.ReadFile("service-config.json")))),
		grpc.WithDefaultCallOptions(grpc.MaxRetryRPCBufferSize(9<<20)),
		grpc.WithTransportCredentials(must(credentials.NewClientTLSFromFile(os.Getenv("CA_FILE"), ""))),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}))))
	token := "Bearer " + strings.TrimSpace(string(must(os.ReadFile(os.Getenv("TOKEN_FILE")))))

	for lines := bufio.NewScanner(os.Stdin); must(lines.Scan(), lines.Err()); {
		user, password, _ := bytes.Cut(lines.Bytes(), []byte(" "))
		put := []*pb.SecretPut{{Name: "DB_USER", Value: user}, {Name: "DB_PASSWORD", Value: password}}
		request := &pb.WriteSecretsRequest{Store: &pb.StoreRef{Store: os.Args[1]}, Put: put, WaitMs: 5000, RequestId: uuid.NewString()}
		ctx, cancel := context.WithTimeout(metadata.AppendToOutgoingContext(context.Background(), "authorization", token), time.Minute)
		reply := must(secrets.Write(ctx, request))
		cancel()

		for _, warning := range reply.Warnings {
			log.Printf("warning: %s", warning.Message)
		}
		state := "live"
		if reply.Rollout != nil {
			state = "staged"
		}
		fmt.Printf("version %d is %s on %d of %d edges\n", reply.Secrets[1].Version, state, reply.Live.EdgesLive, reply.Live.EdgesKnown)
	}
}
