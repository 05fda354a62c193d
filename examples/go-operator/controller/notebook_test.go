package controller

import (
	"context"
	"os"
	"testing"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	rbacv1 "k8s.io/api/rbac/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/utils/ptr"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/config"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	"sigs.k8s.io/controller-runtime/pkg/log/zap"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"

	v1 "example.quarterdeck.io/notebook/api/v1"
)

var diary = client.ObjectKey{Namespace: "default", Name: "diary"}

func init() { ctrl.SetLogger(zap.New()) }

func TestANotebookGetsItsChildrenAndFollowsChanges(t *testing.T) {
	t.Setenv("QUARTERDECK_ENVTEST", "api")
	admin, notebook := startOperator(t), newNotebook()
	must(t, admin.Create(t.Context(), notebook))
	server := &appsv1.StatefulSet{}
	eventually(t, "the server exists", func() bool { return admin.Get(t.Context(), diary, server) == nil })

	// No controller starts pods here, so the test writes the status.
	server.Status = appsv1.StatefulSetStatus{Replicas: 1, ReadyReplicas: 1}
	must(t, admin.Status().Update(t.Context(), server))
	eventually(t, "the notebook is ready", isReady(t, admin))

	patch := client.MergeFrom(notebook.DeepCopyObject().(client.Object))
	notebook.Spec.Workers = 1
	must(t, admin.Patch(t.Context(), notebook, patch))
	eventually(t, "one worker is left", hasPods(t, admin, 1))

	must(t, admin.Delete(t.Context(), notebook))
	eventually(t, "the notebook is gone", isGone(t, admin, diary, &v1.Notebook{}))
	if !isGone(t, admin, entryKey(diary), &corev1.ConfigMap{})() {
		t.Error("the directory entry is left")
	}
}

// Only Quarterdeck can run this test, because it needs controllers and nodes.
func TestInAClusterTheServerStartsAndItsPodsAreCollected(t *testing.T) {
	t.Setenv("QUARTERDECK_ENVTEST", "cluster")
	admin, notebook := startOperator(t), newNotebook()
	must(t, admin.Create(t.Context(), notebook))
	eventually(t, "the notebook is ready", isReady(t, admin))
	eventually(t, "the server and both workers exist", hasPods(t, admin, 3))

	must(t, admin.Delete(t.Context(), notebook))
	eventually(t, "all pods are gone", hasPods(t, admin, 0))
}

func newNotebook() *v1.Notebook {
	meta := metav1.ObjectMeta{Namespace: diary.Namespace, Name: diary.Name}
	return &v1.Notebook{ObjectMeta: meta, Spec: v1.NotebookSpec{Workers: 2}}
}

// startOperator starts a control plane, and the operator as a user that has only config/role.yaml. It returns the
// client of an administrator.
func startOperator(t *testing.T) client.Client {
	env := &envtest.Environment{CRDDirectoryPaths: []string{"../config/crd"}}
	env.ControlPlane.GetAPIServer().Configure().Append("enable-admission-plugins", "OwnerReferencesPermissionEnforcement")
	adminConfig, err := env.Start()
	must(t, err)
	t.Cleanup(func() { must(t, env.Stop()) })
	admin, err := client.New(adminConfig, client.Options{Scheme: v1.NewScheme()})
	must(t, err)

	name := "system:serviceaccount:default:notebook-operator"
	user, err := env.AddUser(envtest.User{Name: name}, adminConfig)
	must(t, err)
	manager, err := ctrl.NewManager(user.Config(), ctrl.Options{
		Scheme:     v1.NewScheme(),
		Metrics:    metrics.Options{BindAddress: "0"},
		Controller: config.Controller{SkipNameValidation: ptr.To(true)}, // each test has a controller of this name
	})
	must(t, err)
	if err := manager.GetAPIReader().List(t.Context(), &v1.NotebookList{}); !apierrors.IsForbidden(err) {
		t.Fatalf("a user without a role listed notebooks: got %v, want Forbidden", err)
	}
	grantRole(t, admin, name)

	must(t, Setup(manager, ""))
	stopped := make(chan error, 1)
	go func() { stopped <- manager.Start(t.Context()) }()
	t.Cleanup(func() { must(t, <-stopped) })
	return admin
}

func grantRole(t *testing.T, admin client.Client, user string) {
	text, err := os.ReadFile("../config/role.yaml")
	must(t, err)
	role := &rbacv1.ClusterRole{}
	must(t, yaml.Unmarshal(text, role))
	must(t, admin.Create(t.Context(), role))
	must(t, admin.Create(t.Context(), &rbacv1.ClusterRoleBinding{
		ObjectMeta: metav1.ObjectMeta{Name: role.Name},
		RoleRef:    rbacv1.RoleRef{Kind: "ClusterRole", Name: role.Name},
		Subjects:   []rbacv1.Subject{{Kind: "User", Name: user}},
	}))
}

func isReady(t *testing.T, admin client.Client) func() bool {
	return func() bool {
		notebook := &v1.Notebook{}
		must(t, admin.Get(t.Context(), diary, notebook))
		return notebook.Status.Ready
	}
}

func isGone(t *testing.T, admin client.Client, key client.ObjectKey, object client.Object) func() bool {
	return func() bool { return apierrors.IsNotFound(admin.Get(t.Context(), key, object)) }
}

func hasPods(t *testing.T, admin client.Client, count int) func() bool {
	return func() bool {
		pods := &corev1.PodList{}
		must(t, admin.List(t.Context(), pods))
		return len(pods.Items) == count
	}
}

func eventually(t *testing.T, what string, holds func() bool) {
	t.Helper()
	poll := func(context.Context) (bool, error) { return holds(), nil }
	if err := wait.PollUntilContextTimeout(t.Context(), 50*time.Millisecond, time.Minute, true, poll); err != nil {
		t.Fatalf("waiting until %s: %v", what, err)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
