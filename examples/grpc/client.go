// Apply a Deployment, change it and watch its pods, while replicas fail. Usage: go generate && go run . [WRITES]
package main

// These lines generate pb/ from the proto files. goprotoc is a protoc in Go, so Go is all that you need.
//go:generate go build -o bin/ tool
//go:generate bin/goprotoc -I ../../proto --plugin=protoc-gen-go=bin/protoc-gen-go --plugin=protoc-gen-go-grpc=bin/protoc-gen-go-grpc --go_out=module=quarterdeck.invalid:. --go-grpc_out=module=quarterdeck.invalid:. quarterdeck/v1/api.proto k8s/apps_v1.proto k8s/core_v1.proto k8s/discovery_v1.proto k8s/go.proto k8s/intstr.proto k8s/meta_v1.proto k8s/resource.proto k8s/runtime.proto

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	_ "embed"
	"encoding/base64"
	"fmt"
	"log"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"
	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health" // without it, grpc-go ignores healthCheckConfig
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/grpc/status"

	pb "quarterdeck.invalid/pb/quarterdeck/v1"
)

const name = "hello-go"
const noCluster = "Start a cluster with `make cluster` or `qd local up`."

var (
	//go:embed service_config.json
	serviceConfig string
	//go:embed deployment.json
	manifest   string
	kubeconfig = cmp.Or(os.Getenv("KUBECONFIG"), ".quarterdeck/kubeconfig")
	// After these codes, another replica may answer. The outcome of a write is unknown.
	transient = []codes.Code{codes.Unavailable, codes.DeadlineExceeded, codes.Canceled}
	ctx       = context.Background() // the service config sets the timeouts
)

// connect opens one channel to all servers in the kubeconfig.
func connect() *grpc.ClientConn {
	var config struct {
		Clusters []struct{ Cluster map[string]string }
		Users    []struct{ User map[string]string }
	}
	mustConnect(yaml.Unmarshal(need(os.ReadFile(kubeconfig)), &config))
	if len(config.Clusters) == 0 || len(config.Users) == 0 {
		mustConnect(fmt.Errorf("the file has no cluster or no user"))
	}
	first, user := config.Clusters[0].Cluster, config.Users[0].User
	pem := func(entry map[string]string, key string) []byte {
		if entry[key] != "" {
			return need(os.ReadFile(entry[key]))
		}
		return need(base64.StdEncoding.DecodeString(entry[key+"-data"]))
	}

	var servers resolver.State
	for _, entry := range config.Clusters {
		_, address, _ := strings.Cut(entry.Cluster["server"], "://")
		servers.Addresses = append(servers.Addresses, resolver.Address{Addr: address})
	}
	target := manual.NewBuilderWithScheme("replicas")
	target.InitialState(servers)
	security := insecure.NewCredentials() // make cluster TLS=off
	if !strings.HasPrefix(first["server"], "http://") {
		ca := x509.NewCertPool()
		ca.AppendCertsFromPEM(pem(first, "certificate-authority"))
		pair := need(tls.X509KeyPair(pem(user, "client-certificate"), pem(user, "client-key")))
		security = credentials.NewTLS(&tls.Config{RootCAs: ca, Certificates: []tls.Certificate{pair}})
	}
	return need(grpc.NewClient("replicas:///", grpc.WithResolvers(target), grpc.WithTransportCredentials(security),
		grpc.WithDefaultServiceConfig(serviceConfig),
		grpc.WithAuthority("kubernetes"), // the certificate of every replica has this name
		// Pings detect a replica that is paused or unplugged. Go pings at most every 10 s.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{
			Time: 10 * time.Second, Timeout: 2 * time.Second, PermitWithoutStream: true,
		}),
		grpc.WithNoProxy(),
	))
}

// write repeats a write until a replica answers. All attempts have one request id, so the cluster applies it once.
//
// gRPC retries only until a replica has accepted the call, and never after a timeout. This loop does the rest.
func write[Request interface{ GetOptions() *pb.WriteOptions }, Answer any](
	method func(context.Context, Request, ...grpc.CallOption) (Answer, error), request Request,
) (Answer, error) {
	options := request.GetOptions()
	options.RequestId = make([]byte, 16)
	rand.Read(options.RequestId)
	deadline := time.Now().Add(time.Minute)
	for {
		var headers metadata.MD
		answer, err := method(ctx, request, grpc.Header(&headers))
		if !slices.Contains(transient, status.Code(err)) || time.Now().After(deadline) {
			return answer, err
		}
		// This header dates the first attempt. The cluster then knows whether it still remembers the id.
		if index := headers.Get("qd-log-index"); options.BornIndex == 0 && len(index) > 0 {
			options.BornIndex, _ = strconv.ParseUint(index[0], 10, 64)
		}
		fmt.Printf("write failed with %s; repeating it\n", codeOf(err))
		time.Sleep(200 * time.Millisecond)
	}
}

// watch lists the pods, then prints each change exactly once.
func watch(api pb.ResourcesClient) {
	revision, selector := "", "app="+name
	follow := func() error {
		if revision == "" {
			listed, err := api.List(ctx, &pb.ListRequest{Resource: "pods", Namespace: "default", LabelSelector: selector})
			if err != nil {
				return err
			}
			revision = listed.ResourceVersion
			fmt.Printf("listed %d pods at revision %s\n", len(listed.Items), revision)
		}
		events, err := api.Watch(ctx, &pb.WatchRequest{
			Resource: "pods", Namespace: "default", LabelSelector: selector, ResourceVersion: revision, Bookmarks: true,
		})
		if err != nil {
			return err
		}
		for {
			event, err := events.Recv()
			if err != nil {
				return err
			}
			revision = event.ResourceVersion // bookmarks keep it recent while no pod changes
			if event.Type != pb.WatchEvent_BOOKMARK {
				pod := event.Object.GetPod()
				fmt.Printf("  %s %s %s %s\n", revision, event.Type, pod.Metadata.GetName(), pod.Status.GetPhase())
			}
		}
	}
	for {
		if err := follow(); status.Code(err) == codes.OutOfRange {
			fmt.Printf("revision %s is compacted; listing again\n", revision)
			revision = ""
		} else if slices.Contains(transient, status.Code(err)) {
			fmt.Printf("watch ended with %s; resuming after revision %s\n", codeOf(err), revision)
		} else {
			log.Fatalf("cannot watch: %s", status.Convert(err).Message())
		}
		time.Sleep(500 * time.Millisecond)
	}
}

func main() {
	log.SetFlags(0)
	writes, err := strconv.Atoi(append(os.Args, "15")[1])
	if err != nil {
		log.Fatal("usage: go run . [WRITES]")
	}
	api := pb.NewResourcesClient(connect())
	need(api.Kinds(ctx, &pb.KindsRequest{}))
	interrupted, _ := signal.NotifyContext(ctx, os.Interrupt)
	go watch(api)

	applied, err := write(api.Apply, &pb.ApplyRequest{
		Manifest: []byte(strings.ReplaceAll(manifest, "NAME", name)), Options: &pb.WriteOptions{},
	})
	mustWrite(err)
	stored := applied.Object
	fmt.Println("applied deployment", name)
	for number := 1; number <= writes && interrupted.Err() == nil; number++ {
		// Each write appends its number to the pod's arguments, so a doubled write would show there.
		patch := fmt.Appendf(nil, `[{"op": "add", "path": "/spec/template/spec/containers/0/args/-", "value": "%d"}]`, number)
		stored, err = write(api.Patch, &pb.PatchRequest{
			Resource: "deployments", Namespace: "default", Name: name,
			Type: pb.PatchRequest_JSON, Patch: patch, Options: &pb.WriteOptions{},
		})
		mustWrite(err)
		fmt.Println("write", number, "applied")
		time.Sleep(2 * time.Second)
	}

	fmt.Println("stored writes:", strings.Join(stored.GetDeployment().Spec.Template.Spec.Containers[0].Args[1:], " "))
	_, err = write(api.Delete, &pb.DeleteRequest{
		Resource: "deployments", Namespace: "default", Name: name, Options: &pb.WriteOptions{},
	})
	mustWrite(err)
	fmt.Println("deleted deployment", name)
}

// codeOf returns the name that a status code has in all languages.
func codeOf(err error) code.Code { return code.Code(status.Code(err)) }

func mustWrite(err error) {
	if err != nil {
		log.Fatalf("write failed with %s: %s", codeOf(err), status.Convert(err).Message())
	}
}

func mustConnect(err error) {
	if err != nil {
		log.Fatalf("cannot reach the cluster of %s: %s\n%s", kubeconfig, status.Convert(err).Message(), noCluster)
	}
}

// need returns the result of a step that the connection needs, and exits if the step has failed.
func need[T any](value T, err error) T {
	mustConnect(err)
	return value
}
