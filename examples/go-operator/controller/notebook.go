// Package controller reconciles notebooks. This file is the correct operator; bugs.go has what --bug switches on.
//
// A notebook owns a Secret, a ConfigMap, a StatefulSet and worker pods. It also has an entry in a directory: a
// ConfigMap in another namespace, which the garbage collector cannot remove, so a finalizer does.
package controller

import (
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"strconv"
	"strings"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/utils/ptr"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
	"sigs.k8s.io/controller-runtime/pkg/handler"

	v1 "example.quarterdeck.io/notebook/api/v1"
)

const (
	finalizer      = "example.quarterdeck.io/directory"
	directory      = "kube-public"
	directoryLabel = "example.quarterdeck.io/directory"
	workerLabel    = "example.quarterdeck.io/worker-of"
)

type reconciler struct {
	client.Client               // reads from a cache, which may lag
	live          client.Reader // reads from the API
	bug           Bug
	memory        memory // only bugs use it
}

// Setup adds the controller to a manager. An empty bug gives the correct controller.
func Setup(manager ctrl.Manager, bug Bug) error {
	r := &reconciler{Client: manager.GetClient(), live: manager.GetAPIReader(), bug: bug}
	builder := ctrl.NewControllerManagedBy(manager).For(&v1.Notebook{}).
		Owns(&corev1.Secret{}).Owns(&corev1.ConfigMap{}).Owns(&corev1.Pod{}).Owns(&appsv1.StatefulSet{}).
		Watches(&corev1.ConfigMap{}, handler.EnqueueRequestsFromMapFunc(notebookOfEntry))
	if err := r.addFaultyWatches(manager, builder); err != nil {
		return err
	}
	return builder.Complete(r)
}

// Reconcile compares every child with what it should be, so it can continue after any interruption.
func (r *reconciler) Reconcile(ctx context.Context, request ctrl.Request) (ctrl.Result, error) {
	// What follows may delete objects, so it must not depend on an old state from the cache.
	reader := r.live
	if r.bug == StaleList {
		reader = r.Client
	}
	notebook := &v1.Notebook{}
	switch err := reader.Get(ctx, request.NamespacedName, notebook); {
	case apierrors.IsNotFound(err) && r.bug == MissedState:
		return ctrl.Result{}, nil
	case apierrors.IsNotFound(err): // a late write of an earlier leader may have created the entry again
		return ctrl.Result{}, r.removeEntry(ctx, request.NamespacedName)
	case err != nil:
		return ctrl.Result{}, err
	case notebook.DeletionTimestamp != nil:
		return ctrl.Result{}, r.finalize(ctx, notebook)
	}
	if err := r.ensureChildren(ctx, notebook); err != nil {
		return ctrl.Result{}, err
	}
	return ctrl.Result{}, r.updateStatus(ctx, notebook)
}

func (r *reconciler) ensureChildren(ctx context.Context, notebook *v1.Notebook) error {
	if r.bug != MissedState && controllerutil.AddFinalizer(notebook, finalizer) {
		if err := r.Update(ctx, notebook); err != nil {
			return err
		}
	}
	steps := steps{r.ensureEntry, r.ensureToken, r.ensureSettings, r.ensureServer, r.ensureWorkers}
	return r.withBug(steps).run(ctx, notebook)
}

type step func(context.Context, *v1.Notebook) error

type steps struct{ entry, token, settings, server, workers step }

func (s steps) run(ctx context.Context, notebook *v1.Notebook) error {
	for _, next := range []step{s.entry, s.token, s.settings, s.server, s.workers} {
		if err := next(ctx, notebook); err != nil {
			return err
		}
	}
	return nil
}

func (r *reconciler) finalize(ctx context.Context, notebook *v1.Notebook) error {
	if !controllerutil.RemoveFinalizer(notebook, finalizer) {
		return nil
	}
	if r.bug == StaleList {
		if err := r.deleteServerByName(ctx, notebook); err != nil {
			return err
		}
	}
	if err := r.removeEntry(ctx, client.ObjectKeyFromObject(notebook)); err != nil {
		return err
	}
	return client.IgnoreNotFound(r.Update(ctx, notebook))
}

func (r *reconciler) updateStatus(ctx context.Context, notebook *v1.Notebook) error {
	server := &appsv1.StatefulSet{}
	if err := r.Get(ctx, client.ObjectKeyFromObject(notebook), server); client.IgnoreNotFound(err) != nil {
		return err
	}
	status := v1.NotebookStatus{ObservedGeneration: notebook.Generation, Ready: server.Status.ReadyReplicas > 0}
	if r.bug == DeadLeader || r.bug == SilentWatch {
		_, status.Ready = r.memory.ready.Load(server.UID)
	}
	if status == notebook.Status {
		return nil
	}
	notebook.Status = status
	return r.Status().Update(ctx, notebook)
}

// The directory

func entryKey(notebook client.ObjectKey) client.ObjectKey {
	return client.ObjectKey{Namespace: directory, Name: notebook.Namespace + "." + notebook.Name}
}

func notebookOfEntry(_ context.Context, entry client.Object) []ctrl.Request {
	if entry.GetLabels()[directoryLabel] == "" {
		return nil
	}
	namespace, name, _ := strings.Cut(entry.GetName(), ".")
	return []ctrl.Request{{NamespacedName: client.ObjectKey{Namespace: namespace, Name: name}}}
}

func (r *reconciler) ensureEntry(ctx context.Context, notebook *v1.Notebook) error {
	key := entryKey(client.ObjectKeyFromObject(notebook))
	entry := &corev1.ConfigMap{}
	if err := r.Get(ctx, key, entry); !apierrors.IsNotFound(err) {
		return err
	}
	entry.Namespace, entry.Name, entry.Labels = key.Namespace, key.Name, map[string]string{directoryLabel: "true"}
	entry.Data = map[string]string{"host": notebook.Name + "." + notebook.Namespace}
	return r.Create(ctx, entry)
}

func (r *reconciler) removeEntry(ctx context.Context, notebook client.ObjectKey) error {
	entry := &corev1.ConfigMap{}
	if err := r.live.Get(ctx, entryKey(notebook), entry); err != nil {
		return client.IgnoreNotFound(err)
	}
	return r.deleteExactly(ctx, entry)
}

// deleteExactly deletes an object, and never a later one with the same name.
func (r *reconciler) deleteExactly(ctx context.Context, object client.Object) error {
	return client.IgnoreNotFound(r.Delete(ctx, object, client.Preconditions{UID: ptr.To(object.GetUID())}))
}

// The children. Their names are fixed, so a repeated create fails instead of making a second child.

func childMeta(notebook *v1.Notebook, suffix string) metav1.ObjectMeta {
	owner := metav1.NewControllerRef(notebook, v1.GroupVersion.WithKind("Notebook"))
	return metav1.ObjectMeta{
		Namespace: notebook.Namespace, Name: notebook.Name + suffix, OwnerReferences: []metav1.OwnerReference{*owner},
	}
}

// ensure creates a child if it is missing. It returns the stored child, or nil if it has just created it.
func ensure[T client.Object](ctx context.Context, r *reconciler, notebook *v1.Notebook, wanted, stored T) (T, error) {
	var none T
	switch err := r.Get(ctx, client.ObjectKeyFromObject(wanted), stored); {
	case apierrors.IsNotFound(err):
		return none, r.Create(ctx, wanted)
	case err != nil:
		return none, err
	case !metav1.IsControlledBy(stored, notebook):
		return none, fmt.Errorf("%T %s belongs to another owner", stored, stored.GetName())
	}
	return stored, nil
}

func token(notebook *v1.Notebook) *corev1.Secret {
	return &corev1.Secret{ObjectMeta: childMeta(notebook, "-token"), StringData: map[string]string{"token": rand.Text()}}
}

func (r *reconciler) ensureToken(ctx context.Context, notebook *v1.Notebook) error {
	_, err := ensure(ctx, r, notebook, token(notebook), &corev1.Secret{})
	return err
}

func settings(notebook *v1.Notebook) *corev1.ConfigMap {
	data := map[string]string{"greeting": notebook.Spec.Greeting, "workers": strconv.Itoa(notebook.Spec.Workers)}
	return &corev1.ConfigMap{ObjectMeta: childMeta(notebook, "-settings"), Data: data}
}

func (r *reconciler) ensureSettings(ctx context.Context, notebook *v1.Notebook) error {
	wanted := settings(notebook)
	stored, err := ensure(ctx, r, notebook, wanted, &corev1.ConfigMap{})
	if stored == nil || maps.Equal(stored.Data, wanted.Data) {
		return err
	}
	stored.Data = wanted.Data
	return r.Update(ctx, stored) // fails if the ConfigMap has changed since it was read
}

func podSpec() corev1.PodSpec {
	return corev1.PodSpec{Containers: []corev1.Container{{Name: "notebook", Image: "notebook:1"}}}
}

func (r *reconciler) ensureServer(ctx context.Context, notebook *v1.Notebook) error {
	labels := map[string]string{"example.quarterdeck.io/server-of": notebook.Name}
	server := &appsv1.StatefulSet{ObjectMeta: childMeta(notebook, ""), Spec: appsv1.StatefulSetSpec{
		Selector: &metav1.LabelSelector{MatchLabels: labels},
		Template: corev1.PodTemplateSpec{ObjectMeta: metav1.ObjectMeta{Labels: labels}, Spec: podSpec()},
	}}
	_, err := ensure(ctx, r, notebook, server, &appsv1.StatefulSet{})
	return err
}

func worker(notebook *v1.Notebook, number int) *corev1.Pod {
	pod := &corev1.Pod{ObjectMeta: childMeta(notebook, "-worker-"+strconv.Itoa(number)), Spec: podSpec()}
	pod.Labels = map[string]string{workerLabel: notebook.Name}
	return pod
}

// workers returns the workers in the cache, without those that are being deleted.
func (r *reconciler) workers(ctx context.Context, notebook *v1.Notebook) ([]*corev1.Pod, error) {
	pods := &corev1.PodList{}
	err := r.List(ctx, pods, client.InNamespace(notebook.Namespace), client.MatchingLabels{workerLabel: notebook.Name})
	var found []*corev1.Pod
	for _, pod := range pods.Items {
		if pod.DeletionTimestamp == nil && metav1.IsControlledBy(&pod, notebook) {
			found = append(found, &pod)
		}
	}
	return found, err
}

func (r *reconciler) ensureWorkers(ctx context.Context, notebook *v1.Notebook) error {
	wanted := map[string]bool{}
	for number := range notebook.Spec.Workers {
		pod := worker(notebook, number)
		wanted[pod.Name] = true
		if _, err := ensure(ctx, r, notebook, pod, &corev1.Pod{}); err != nil {
			return err
		}
	}
	pods, err := r.workers(ctx, notebook)
	for _, pod := range pods {
		if err == nil && !wanted[pod.Name] {
			err = r.deleteExactly(ctx, pod)
		}
	}
	return err
}
