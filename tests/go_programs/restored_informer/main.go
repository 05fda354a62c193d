// An informer of client-go, and a plain watch, for the ConfigMaps with the label test=restore.
// After each change, it prints "cache" and the informer's names and values. When the watch fails, it prints "ended",
// whether the watch has expired, and whether a restore was the cause. It runs until standard input ends.
//
// Usage: restored_informer KUBECONFIG
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strings"

	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"
)

const selector = "test=restore"

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func reportEnd(events watch.Interface) {
	for event := range events.ResultChan() {
		if event.Type == watch.Error {
			err := errors.FromObject(event.Object)
			fmt.Println("ended", errors.IsResourceExpired(err), errors.HasStatusCause(err, "Restored"))
		}
	}
}

func main() {
	client := kubernetes.NewForConfigOrDie(must(clientcmd.BuildConfigFromFlags("", os.Args[1])))
	go reportEnd(must(client.CoreV1().ConfigMaps("").Watch(context.Background(), meta.ListOptions{LabelSelector: selector})))

	factory := informers.NewSharedInformerFactoryWithOptions(client, 0,
		informers.WithTweakListOptions(func(options *meta.ListOptions) { options.LabelSelector = selector }))
	informer := factory.Core().V1().ConfigMaps().Informer()
	show := func(any) {
		var items []string
		for _, item := range informer.GetStore().List() {
			found := item.(*core.ConfigMap)
			items = append(items, found.Name+"="+found.Data["value"])
		}
		slices.Sort(items)
		fmt.Println("cache", strings.Join(items, " "))
	}
	must(informer.AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc: show, DeleteFunc: show, UpdateFunc: func(_, object any) { show(object) },
	}))
	factory.Start(nil)
	must(io.Copy(io.Discard, os.Stdin))
}
