// Usage: read SOCKET. Prints a user and a password whenever they change.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"reflect"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	pb "example/cinnabar/v1"
)

var request, report = &pb.WatchAllRequest{}, &pb.ReportUseRequest{Following: true}
var values = map[string]*pb.WatchedValue{}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func apply(update []*pb.WatchAllReply) {
	for _, part := range update {
		if part.FromScratch {
			values = map[string]*pb.WatchedValue{}
		}
		for _, name := range part.Removed {
			delete(values, name)
		}
		for _, item := range part.Changed {
			values[item.Name] = item
		}
		if request.ResumeToken = part.ResumeToken; part.GetAgeMs() > 60_000 {
			log.Println("the edge is cut off, so the values may be old")
		}
	}

	variables := map[string]*pb.WatchedValue{}
	for _, item := range values {
		variables[item.Variable] = item
	}
	user, password := variables["DB_USER"], variables["DB_PASSWORD"]
	if tags := []uint64{user.GetTag(), password.GetTag()}; user != nil && password != nil && !reflect.DeepEqual(tags, report.Tags) {
		fmt.Printf("%s %s\n", user.Value, password.Value) // A service reconnects here.
		report.Tags = tags
	}
}

func follow() error {
	connection := must(grpc.Dial("unix://"+os.Args[1], grpc.WithInsecure(), grpc.WithNoProxy()))
	defer connection.Close()
	token := "Bearer " + strings.TrimSpace(string(must(os.ReadFile(os.Getenv("TOKEN_FILE")))))
	lookup, ctx := pb.NewLookupClient(connection), metadata.AppendToOutgoingContext(context.Background(), "authorization", token)

	stream, err := lookup.WatchAll(ctx, request)
	for update := []*pb.WatchAllReply{}; err == nil; {
		var part *pb.WatchAllReply
		part, err = stream.Recv()
		if update = append(update, part); part.GetComplete() {
			apply(update)
			update = nil
			_, err = lookup.ReportUse(ctx, report)
		}
	}
	return err
}

func main() {
	for ; ; time.Sleep(time.Second) {
		log.Println("keeping the last values:", follow())
	}
}
