// The kinds that an API server can store, and one filled object of each.

package main

import (
	"cmp"
	"reflect"
	"slices"

	admissionv1 "k8s.io/api/admission/v1"
	"k8s.io/apiextensions-apiserver/pkg/apis/apiextensions"
	crdinstall "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/install"
	crdv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	utilruntime "k8s.io/apimachinery/pkg/util/runtime"
	clientscheme "k8s.io/client-go/kubernetes/scheme"
	"k8s.io/kube-aggregator/pkg/apis/apiregistration"
	aggregatorinstall "k8s.io/kube-aggregator/pkg/apis/apiregistration/install"
)

// client-go registers every group of k8s.io/api that an API server serves, so a new group needs no
// change here.
var scheme = clientscheme.Scheme

var customKind = schema.GroupVersionKind{Group: "example.com", Version: "v1", Kind: "Widget"}

func init() {
	crdinstall.Install(scheme)
	aggregatorinstall.Install(scheme)
	// No API server serves this group, but a kind of another group contains one of its types.
	utilruntime.Must(admissionv1.AddToScheme(scheme))
}

// allKinds returns every version of every kind that has metadata, and one custom kind.
func allKinds() []schema.GroupVersionKind {
	kinds := []schema.GroupVersionKind{customKind}
	for kind, goType := range scheme.AllKnownTypes() {
		_, hasMetadata := reflect.New(goType).Interface().(metav1.Object)
		if hasMetadata && kind.Version != runtime.APIVersionInternal {
			kinds = append(kinds, kind)
		}
	}
	slices.SortFunc(kinds, func(a, b schema.GroupVersionKind) int {
		return cmp.Compare(kindName(a), kindName(b))
	})
	return kinds
}

// kindName returns a name such as "apps/v1.Deployment".
func kindName(kind schema.GroupVersionKind) string {
	return kind.GroupVersion().String() + "." + kind.Kind
}

// isExtension reports whether the kind is CustomResourceDefinition or APIService.
func isExtension(kind schema.GroupVersionKind) bool {
	return kind.Group == apiextensions.GroupName || kind.Group == apiregistration.GroupName
}

// hasProtobuf reports whether an API server can store the kind as protobuf.
func hasProtobuf(kind schema.GroupVersionKind) bool {
	return kind != customKind && !isExtension(kind)
}

// newObject returns an object as an API server stores it, and as `--decode` must print it.
func newObject(kind schema.GroupVersionKind, seed uint64) (stored, served runtime.Object, _ error) {
	filler := newFiller(kindName(kind), seed)
	if kind == customKind {
		object := &unstructured.Unstructured{Object: map[string]any{"spec": filler.document(0)}}
		object.SetGroupVersionKind(kind)
		object.SetName(kindName(kind))
		return object, object, nil
	}

	filledKind := kind
	if isExtension(kind) {
		filledKind.Version = "v1"
	}
	object, err := scheme.New(filledKind)
	if err != nil {
		return nil, nil, err
	}
	filler.fill(reflect.ValueOf(object).Elem())
	object.GetObjectKind().SetGroupVersionKind(filledKind)
	object.(metav1.Object).SetName(kindName(kind))

	// An API server stores no CRD without a version.
	if crd, ok := object.(*crdv1.CustomResourceDefinition); ok && len(crd.Spec.Versions) == 0 {
		crd.Spec.Versions = []crdv1.CustomResourceDefinitionVersion{{Name: "v1"}}
	}

	// These two kinds are stored in a version that is no longer served.
	if isExtension(kind) {
		if stored, err = convert(object, kind.GroupVersion()); err != nil {
			return nil, nil, err
		}
		served, err = convert(stored, filledKind.GroupVersion())
		return stored, served, err
	}

	// Protobuf does not distinguish an empty list from none. After one round trip, all formats
	// represent the same object.
	encoded, err := runtime.Encode(protobufSerializer, object)
	if err != nil {
		return nil, nil, err
	}
	object, err = runtime.Decode(protobufSerializer, encoded)
	return object, object, err
}

// convert changes the version of an object as an API server does, through the internal version.
func convert(object runtime.Object, version schema.GroupVersion) (runtime.Object, error) {
	internal, err := scheme.ConvertToVersion(object, runtime.InternalGroupVersioner)
	if err != nil {
		return nil, err
	}
	return scheme.ConvertToVersion(internal, version)
}
