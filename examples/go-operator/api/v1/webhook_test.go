package v1

import (
	"context"
	"strings"
	"testing"
	"time"

	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/utils/ptr"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/conversion"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
	"sigs.k8s.io/controller-runtime/pkg/log/zap"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"
	"sigs.k8s.io/controller-runtime/pkg/webhook"
)

var diary = metav1.ObjectMeta{Namespace: "default", Name: "diary"}

func init() { ctrl.SetLogger(zap.New()) }

func TestWebhooksCompleteRefuseAndConvertNotebooks(t *testing.T) {
	scheme := NewScheme()
	v2 := schema.GroupVersion{Group: GroupVersion.Group, Version: "v2"}
	scheme.AddKnownTypeWithName(v2.WithKind("Notebook"), &notebookV2{})
	metav1.AddToGroupVersion(scheme, v2)
	env := &envtest.Environment{
		Scheme:                scheme,
		CRDs:                  definitionWithV2(t),
		WebhookInstallOptions: envtest.WebhookInstallOptions{Paths: []string{"../../config/webhook.yaml"}},
	}
	admin := start(t, env, scheme)
	t.Cleanup(func() { must(t, env.Stop()) })
	serveWebhooks(t, env, scheme)

	err := admin.Create(t.Context(), &Notebook{ObjectMeta: diary, Spec: NotebookSpec{Greeting: strings.Repeat("o", 81)}})
	if err == nil || !strings.Contains(err.Error(), "longer than 80") {
		t.Errorf("a long greeting: got %v, want the webhook's refusal", err)
	}
	must(t, admin.Create(t.Context(), &Notebook{ObjectMeta: diary}))
	converted := &notebookV2{ObjectMeta: diary}
	must(t, admin.Get(t.Context(), client.ObjectKeyFromObject(converted), converted))
	if converted.Title != "hello" {
		t.Errorf("the title in v2 is %q, want the default greeting", converted.Title)
	}
}

func TestNotebooksSurviveARestartWithTheSameData(t *testing.T) {
	data, notebook := t.TempDir(), &Notebook{ObjectMeta: diary}
	first := &envtest.Environment{CRDDirectoryPaths: []string{"../../config/crd"}}
	first.ControlPlane.Etcd = &envtest.Etcd{DataDir: data}
	must(t, start(t, first, NewScheme()).Create(t.Context(), notebook))
	must(t, first.Stop())

	second := &envtest.Environment{ControlPlane: envtest.ControlPlane{Etcd: &envtest.Etcd{DataDir: data}}}
	admin, stored := start(t, second, NewScheme()), &Notebook{}
	t.Cleanup(func() { must(t, second.Stop()) })
	must(t, admin.Get(t.Context(), client.ObjectKeyFromObject(notebook), stored))
	if stored.UID != notebook.UID {
		t.Errorf("the notebook has the UID %s, want %s", stored.UID, notebook.UID)
	}
}

// notebookV2 tries out a next version, which calls the greeting a title.
type notebookV2 struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitempty"`

	Title   string `json:"title"`
	Workers int    `json:"workers"`
}

func (*Notebook) Hub() {}

func (n *notebookV2) DeepCopyObject() runtime.Object {
	copied := *n
	n.ObjectMeta.DeepCopyInto(&copied.ObjectMeta)
	return &copied
}

func (n *notebookV2) ConvertTo(hub conversion.Hub) error {
	to := hub.(*Notebook)
	to.ObjectMeta, to.Spec = n.ObjectMeta, NotebookSpec{Workers: n.Workers, Greeting: n.Title}
	return nil
}

func (n *notebookV2) ConvertFrom(hub conversion.Hub) error {
	from := hub.(*Notebook)
	n.ObjectMeta, n.Title, n.Workers = from.ObjectMeta, from.Spec.Greeting, from.Spec.Workers
	return nil
}

func definitionWithV2(t *testing.T) []*apiextensionsv1.CustomResourceDefinition {
	options := &envtest.CRDInstallOptions{Paths: []string{"../../config/crd"}}
	must(t, envtest.ReadCRDFiles(options))
	anything := &apiextensionsv1.JSONSchemaProps{Type: "object", XPreserveUnknownFields: ptr.To(true)}
	spec := &options.CRDs[0].Spec
	spec.Versions = append(spec.Versions, apiextensionsv1.CustomResourceDefinitionVersion{
		Name: "v2", Served: true, Schema: &apiextensionsv1.CustomResourceValidation{OpenAPIV3Schema: anything},
	})
	return options.CRDs
}

func start(t *testing.T, env *envtest.Environment, scheme *runtime.Scheme) client.Client {
	config, err := env.Start()
	must(t, err)
	admin, err := client.New(config, client.Options{Scheme: scheme})
	must(t, err)
	return admin
}

func serveWebhooks(t *testing.T, env *envtest.Environment, scheme *runtime.Scheme) {
	at := env.WebhookInstallOptions
	server := webhook.NewServer(webhook.Options{
		Host: at.LocalServingHost, Port: at.LocalServingPort, CertDir: at.LocalServingCertDir,
	})
	options := ctrl.Options{Scheme: scheme, WebhookServer: server, Metrics: metrics.Options{BindAddress: "0"}}
	manager, err := ctrl.NewManager(env.Config, options)
	must(t, err)
	must(t, SetupWebhook(manager))
	stopped := make(chan error, 1)
	go func() { stopped <- manager.Start(t.Context()) }()
	t.Cleanup(func() { must(t, <-stopped) })
	listens := func(context.Context) (bool, error) { return server.StartedChecker()(nil) == nil, nil }
	must(t, wait.PollUntilContextTimeout(t.Context(), 20*time.Millisecond, time.Minute, true, listens))
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
