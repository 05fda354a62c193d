// Plain clients in Go: an informer of client-go, writes of client-go, and calls of grpc-go without a retry policy.
// They run until standard input ends, and print one line for each result: the time in seconds, a word and a detail.
//
// Usage: plain KUBECONFIG REPLICA...
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	_ "google.golang.org/grpc/health"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"
)

const serviceConfig = `{"loadBalancingConfig": [{"round_robin": {}}],
	"healthCheckConfig": {"serviceName": "quarterdeck.v1.Resources"}}`

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func say(at time.Time, word string, detail any) {
	fmt.Printf("%.3f %s %q\n", float64(at.UnixMilli())/1000, word, fmt.Sprint(detail))
}

// repeat starts a call twenty times a second, whether or not the earlier calls have ended.
func repeat(client string, call func(context.Context, int) error) {
	for number := 0; ; number++ {
		time.Sleep(50 * time.Millisecond)
		go func() {
			began := time.Now()
			ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
			defer cancel()
			if err := call(ctx, number); err != nil {
				say(began, client+"-failed", err)
			} else {
				say(began, client+"-ok", "")
			}
		}()
	}
}

func inform(config *rest.Config, name string) {
	factory := informers.NewSharedInformerFactoryWithOptions(
		kubernetes.NewForConfigOrDie(config), 0, informers.WithNamespace("plain"))
	must(factory.Core().V1().ConfigMaps().Informer().AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc: func(object any) { say(time.Now(), "informed", name+" "+object.(*core.ConfigMap).Name) },
	}))
	factory.Start(nil)
	factory.WaitForCacheSync(nil)
}

func main() {
	config := must(clientcmd.BuildConfigFromFlags("", os.Args[1]))
	config.QPS = -1
	// Each informer has a connection of its own, so that the shared address spreads them over the replicas.
	for number := range 6 {
		own := rest.CopyConfig(config)
		own.Proxy = noProxy
		inform(own, strconv.Itoa(number))
	}
	maps := kubernetes.NewForConfigOrDie(config).CoreV1().ConfigMaps("plain")
	go repeat("client-go", func(ctx context.Context, number int) error {
		name := fmt.Sprintf("go-%d", number)
		_, err := maps.Create(ctx, &core.ConfigMap{ObjectMeta: meta.ObjectMeta{Name: name}}, meta.CreateOptions{})
		if err == nil {
			say(time.Now(), "acknowledged", name)
		}
		return err
	})

	replicas, state := manual.NewBuilderWithScheme("replicas"), resolver.State{}
	for _, address := range os.Args[2:] {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	replicas.InitialState(state)
	tls := must(rest.TLSConfigFor(config))
	tls.NextProtos = nil
	channel := must(grpc.NewClient("replicas:///"+tls.ServerName, grpc.WithResolvers(replicas), grpc.WithNoProxy(),
		grpc.WithTransportCredentials(credentials.NewTLS(tls)), grpc.WithDefaultServiceConfig(serviceConfig)))
	go repeat("grpc-go", func(ctx context.Context, _ int) error {
		// The first field of a ListRequest is the resource, so this message needs no generated code.
		return channel.Invoke(ctx, "/quarterdeck.v1.Resources/List", wrapperspb.String("namespaces"), &emptypb.Empty{})
	})
	must(io.Copy(io.Discard, os.Stdin))
}

// A configuration with a proxy function does not share its transport.
func noProxy(*http.Request) (*url.URL, error) { return nil, nil }
