package controller

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/client-go/util/retry"
	"k8s.io/client-go/util/workqueue"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/event"
	"sigs.k8s.io/controller-runtime/pkg/handler"
	"sigs.k8s.io/controller-runtime/pkg/source"

	v1 "example.quarterdeck.io/notebook/api/v1"
)

// Bug is a mistake that does no harm until a fault happens. It has the name of that fault.
type Bug string

const (
	// Crash takes the Secret as proof that the StatefulSet was created too.
	Crash Bug = "crash"
	// LostAnswer repeats the create of a Secret with a generated name, although the first may have succeeded.
	LostAnswer Bug = "lost-answer"
	// Refused only logs a failed write of the settings, and records the generation as done.
	Refused Bug = "refused"
	// LaggingWatch counts workers in the cache, and trusts that the cache has its own writes after half a second.
	LaggingWatch Bug = "lagging-watch"
	// SilentWatch learns of ready servers from a watch that it opens again at the newest revision, not at the last one seen.
	SilentWatch Bug = "silent-watch"
	// MissedState has no finalizer, and removes the directory entry only if it has seen the deletion itself.
	MissedState Bug = "missed-state"
	// StaleList believes a cached notebook that is being deleted, and deletes the StatefulSet of that name.
	StaleList Bug = "stale-list"
	// TwoLeaders writes the settings once for each generation, and without a resource version.
	TwoLeaders Bug = "two-leaders"
	// DeadLeader learns of ready servers from a watch that it never opens again.
	DeadLeader Bug = "dead-leader"
	// Restore remembers in memory which generation it has handled.
	Restore Bug = "restore"
)

// Bugs lists all bugs.
var Bugs = []Bug{
	Crash, LostAnswer, Refused, LaggingWatch, SilentWatch, MissedState, StaleList, TwoLeaders, DeadLeader, Restore,
}

type memory struct {
	handled    sync.Map // the UID of a notebook → its generation
	ready      sync.Map // the UIDs of ready servers
	hasWatched atomic.Bool
}

type queue = workqueue.TypedRateLimitingInterface[ctrl.Request]

func nothing(context.Context, *v1.Notebook) error { return nil }

// withBug replaces the steps that have the bug.
func (r *reconciler) withBug(correct steps) steps {
	faulty := correct
	switch r.bug {
	case Crash:
		faulty.token, faulty.server = r.createTokenAndServerOnce, nothing
	case LostAnswer:
		faulty.token = r.createTokenWithRetries
	case Refused:
		faulty.settings = oncePerGeneration(r.writeSettingsOrLog)
	case TwoLeaders:
		faulty.settings = oncePerGeneration(r.overwriteSettings)
	case LaggingWatch:
		faulty.workers = r.countWorkers
	case Restore:
		faulty = steps{r.unlessHandled(correct.run), nothing, nothing, nothing, nothing}
	}
	return faulty
}

func (r *reconciler) createTokenAndServerOnce(ctx context.Context, notebook *v1.Notebook) error {
	if stored, err := ensure(ctx, r, notebook, token(notebook), &corev1.Secret{}); stored != nil || err != nil {
		return err
	}
	return r.ensureServer(ctx, notebook)
}

func (r *reconciler) createTokenWithRetries(ctx context.Context, notebook *v1.Notebook) error {
	secrets := &corev1.SecretList{}
	err := r.live.List(ctx, secrets, client.InNamespace(notebook.Namespace))
	isOurs := func(secret corev1.Secret) bool { return metav1.IsControlledBy(&secret, notebook) }
	if err != nil || slices.ContainsFunc(secrets.Items, isOurs) {
		return err
	}
	return retry.OnError(retry.DefaultRetry, func(error) bool { return true }, func() error {
		secret := token(notebook)
		secret.Name, secret.GenerateName = "", secret.Name+"-"
		return r.Create(ctx, secret)
	})
}

func oncePerGeneration(write step) step {
	return func(ctx context.Context, notebook *v1.Notebook) error {
		if notebook.Status.ObservedGeneration == notebook.Generation {
			return nil
		}
		return write(ctx, notebook)
	}
}

func (r *reconciler) writeSettingsOrLog(ctx context.Context, notebook *v1.Notebook) error {
	if err := r.ensureSettings(ctx, notebook); err != nil {
		ctrl.LoggerFrom(ctx).Error(err, "cannot write the settings")
	}
	return nil
}

func (r *reconciler) overwriteSettings(ctx context.Context, notebook *v1.Notebook) error {
	if err := r.Update(ctx, settings(notebook)); !apierrors.IsNotFound(err) {
		return err
	}
	return r.Create(ctx, settings(notebook))
}

func (r *reconciler) countWorkers(ctx context.Context, notebook *v1.Notebook) error {
	pods, err := r.workers(ctx, notebook)
	if err != nil || len(pods) == notebook.Spec.Workers {
		return err
	}
	defer time.Sleep(500 * time.Millisecond)
	slices.SortFunc(pods, func(a, b *corev1.Pod) int { return strings.Compare(a.Name, b.Name) })
	for count := len(pods); count > notebook.Spec.Workers && err == nil; count-- {
		err = r.deleteExactly(ctx, pods[count-1])
	}
	for count := len(pods); count < notebook.Spec.Workers && err == nil; count++ {
		pod := worker(notebook, count)
		pod.Name, pod.GenerateName = "", notebook.Name+"-worker-"
		err = r.Create(ctx, pod)
	}
	return err
}

func (r *reconciler) unlessHandled(handle step) step {
	return func(ctx context.Context, notebook *v1.Notebook) error {
		if generation, _ := r.memory.handled.Load(notebook.UID); generation == notebook.Generation {
			return nil
		}
		if err := handle(ctx, notebook); err != nil {
			return err
		}
		r.memory.handled.Store(notebook.UID, notebook.Generation)
		return nil
	}
}

func (r *reconciler) deleteServerByName(ctx context.Context, notebook *v1.Notebook) error {
	return client.IgnoreNotFound(r.Delete(ctx, &appsv1.StatefulSet{ObjectMeta: childMeta(notebook, "")}))
}

// addFaultyWatches adds the event handlers that have the bug.
func (r *reconciler) addFaultyWatches(manager ctrl.Manager, builder *ctrl.Builder) error {
	switch r.bug {
	case MissedState:
		builder.Watches(&v1.Notebook{}, handler.Funcs{DeleteFunc: r.removeEntryOfDeleted})
	case DeadLeader, SilentWatch:
		watcher, err := client.NewWithWatch(manager.GetConfig(), client.Options{Scheme: manager.GetScheme()})
		if err != nil {
			return err
		}
		builder.WatchesRawSource(source.Func(func(ctx context.Context, requests queue) error {
			follow := func(ctx context.Context) { r.followServers(ctx, watcher, requests) }
			if r.bug == DeadLeader {
				go follow(ctx)
			} else {
				go wait.UntilWithContext(ctx, follow, 200*time.Millisecond)
			}
			return nil
		}))
	}
	return nil
}

func (r *reconciler) removeEntryOfDeleted(ctx context.Context, deleted event.DeleteEvent, _ queue) {
	if deleted.DeleteStateUnknown { // the watch has missed the deletion, and a new list lacks the notebook
		return
	}
	if err := r.removeEntry(ctx, client.ObjectKeyFromObject(deleted.Object)); err != nil {
		ctrl.LoggerFrom(ctx).Error(err, "cannot remove the directory entry")
	}
}

// followServers notes which servers become ready, until the watch ends.
func (r *reconciler) followServers(ctx context.Context, watcher client.WithWatch, requests queue) {
	servers := &appsv1.StatefulSetList{}
	if r.bug == SilentWatch && r.memory.hasWatched.Swap(true) { // it takes the list's revision, and ignores its items
		if err := watcher.List(ctx, servers); err != nil {
			ctrl.LoggerFrom(ctx).Error(err, "cannot list the servers")
			return
		}
	}
	from := &client.ListOptions{Raw: &metav1.ListOptions{ResourceVersion: servers.ResourceVersion}}
	watch, err := watcher.Watch(ctx, servers, from)
	if err != nil {
		ctrl.LoggerFrom(ctx).Error(err, "cannot watch the servers")
		return
	}
	for change := range watch.ResultChan() {
		if server, ok := change.Object.(*appsv1.StatefulSet); ok && server.Status.ReadyReplicas > 0 {
			r.memory.ready.Store(server.UID, true)
			requests.Add(ctrl.Request{NamespacedName: client.ObjectKeyFromObject(server)})
		}
	}
}
